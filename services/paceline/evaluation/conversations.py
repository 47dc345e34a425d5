"""Runs prompts against a cluster, recording every round."""

import time
from dataclasses import dataclass
from typing import Any, Literal

from paceline_client import AsyncClient, FinishReason, Speculation

from paceline.common.files.prompts import Prompt
from paceline.common.types.errors import Unavailable
from paceline.speculation.figures import ObservedRound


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
class Reply:
    text: str
    truncated: bool  # by max_tokens or the context length
    request_id: str = ""


@dataclass(frozen=True, slots=True)
class ConversationResult:
    token_ids: tuple[int, ...]
    rounds: tuple[ObservedRound, ...]
    seconds: float
    draft_wait_s: float
    verify_wait_s: float
    replies: tuple[Reply, ...] = ()


async def run_conversation(
    client: AsyncClient, prompt: Prompt, speculation: Speculation, prompt_options: PromptOptions, **extra: Any
) -> ConversationResult:
    """Run one conversation, sending each turn with the preceding turns and their completions.

    ``extra`` has further options of the SDK's requests.
    """
    replies: list[Reply] = []
    tokens: list[int] = []
    rounds: list[ObservedRound] = []
    draft_wait_us = verify_wait_us = 0
    start_s = time.perf_counter()
    for _ in prompt.turns[: prompt_options.turns]:
        options: dict[str, Any] = {"model": prompt_options.model} if prompt_options.model else {}
        if prompt.recorded is not None and prompt.recorded.is_raw:
            options["prompt"] = prompt.turns[0]
        else:
            options["messages"] = prompt.messages([reply.text for reply in replies])
        stream = client.stream(
            temperature=prompt_options.temperature,
            max_tokens=prompt_options.max_tokens,
            seed=prompt_options.seed,
            verification_mode=prompt_options.verification_mode,
            speculation=speculation,
            **options,
            **extra,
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
        if (route := result.started.route) is not None and route.failed:  # its figures would pass for the route's
            model, reason = route.failed[0]
            raise Unavailable(f"a prompt was answered by the fallback {result.started.model}, not {model} ({reason})")
        replies.append(Reply(result.text, result.finish.reason is FinishReason.LENGTH, result.started.request_id))
        tokens += result.token_ids
        draft_wait_us += result.speculation.draft_wait_us
        verify_wait_us += result.speculation.verify_wait_us
    seconds = time.perf_counter() - start_s
    return ConversationResult(
        tuple(tokens), tuple(rounds), seconds, draft_wait_us / 1e6, verify_wait_us / 1e6, tuple(replies)
    )
