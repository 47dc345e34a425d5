"""Loads prompt files and runs them against a cluster, recording every round."""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from paceline_client import AsyncClient, Speculation

from paceline.cli.errors import reading
from paceline.rounds.figures import AcceptanceStats, ObservedRound
from paceline.types.errors import InvalidRequest

LINE_FORMAT = '{"turns": ["user message", …]}'


@dataclass(frozen=True, slots=True)
class PromptOptions:
    """Request options applied to every prompt. The field names are keys of ``paceline eval --json``."""

    max_tokens: int = 128
    temperature: float = 0.0
    verification_mode: Literal["agreement", "rejection"] = "agreement"
    turns: int = 1  # maximum turns per conversation
    model: str = ""
    seed: int = 0


@dataclass(frozen=True, slots=True)
class ConversationResult:
    token_ids: tuple[int, ...]
    rounds: tuple[ObservedRound, ...]
    seconds: float
    draft_wait_s: float
    verify_wait_s: float

    @property
    def figures(self) -> AcceptanceStats:
        return AcceptanceStats(self.rounds)

    @property
    def tokens_per_second(self) -> float:
        return len(self.token_ids) / self.seconds


def read_prompts(folder: Path, limit: int = 0) -> dict[str, list[tuple[str, ...]]]:
    """Map each domain (file stem) to its prompts' turns, with at most ``limit`` prompts per file (0 for all).

    Raises InvalidRequest naming the invalid folder, or file and line.
    """
    files = sorted(folder.glob("*.jsonl")) if folder.is_dir() else []
    if not files:
        raise InvalidRequest("prompts", expected="a folder of .jsonl files", got=str(folder))
    return {path.stem: _read(path, limit) for path in files}


def _read(path: Path, limit: int) -> list[tuple[str, ...]]:
    out: list[tuple[str, ...]] = []
    with reading(str(path)):
        text = path.read_text(encoding="utf-8")
    for number, line in enumerate(text.splitlines(), start=1):
        if limit and len(out) == limit:
            break
        if line.strip():
            out.append(_turns(line, f"{path.name}, line {number}"))
    if not out:
        raise InvalidRequest("prompts", expected=f"lines {LINE_FORMAT}", got=f"none in {path}")
    return out


def _turns(line: str, location: str) -> tuple[str, ...]:
    try:
        turns = json.loads(line)["turns"]
    except (ValueError, KeyError, TypeError) as error:
        raise InvalidRequest("prompts", expected=LINE_FORMAT, got=line[:80], hint=f"in {location}") from error
    if not isinstance(turns, list) or not turns or not all(isinstance(turn, str) and turn for turn in turns):
        raise InvalidRequest(
            "prompts.turns", expected="one or more non-empty strings", got=str(turns)[:80], hint=f"in {location}"
        )
    return tuple(turns)


async def run_conversation(
    client: AsyncClient, turns: Sequence[str], speculation: Speculation, prompt_options: PromptOptions
) -> ConversationResult:
    """Run one conversation, sending each turn with the preceding turns and their completions."""
    messages: list[dict[str, str]] = []
    tokens: list[int] = []
    rounds: list[ObservedRound] = []
    draft_wait_us = verify_wait_us = 0
    start_s = time.perf_counter()
    for turn in turns[: prompt_options.turns]:
        messages.append({"role": "user", "content": turn})
        options: dict[str, Any] = {"model": prompt_options.model} if prompt_options.model else {}
        stream = client.stream(
            messages=messages,
            temperature=prompt_options.temperature,
            max_tokens=prompt_options.max_tokens,
            seed=prompt_options.seed,
            verification_mode=prompt_options.verification_mode,
            speculation=speculation,
            **options,
        )
        async with stream:
            rounds += [
                ObservedRound(
                    chunk.drafted,
                    chunk.verified,
                    chunk.accepted,
                    len(chunk.tokens),
                    chunk.drafter,
                    chunk.confidence[: chunk.drafted],
                )
                async for chunk in stream
            ]
            result = await stream.result()
        messages.append({"role": "assistant", "content": result.text})
        tokens += result.token_ids
        draft_wait_us += result.speculation.draft_wait_us
        verify_wait_us += result.speculation.verify_wait_us
    seconds = time.perf_counter() - start_s
    return ConversationResult(tuple(tokens), tuple(rounds), seconds, draft_wait_us / 1e6, verify_wait_us / 1e6)
