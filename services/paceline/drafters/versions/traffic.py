"""Recorded responses, as small completions files. Their names tell enough to count and prune them unread."""

import re
import time
import uuid
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from paceline.common.files.completions import CapturedCompletion, CompletionLog
from paceline.drafters.versions.folder import PRIVATE

MAX_PROMPT_TOKENS = MAX_OUTPUT_TOKENS = 1024
MAX_FILES = 8192
_OPENING_TOKENS = 64
_NAME = re.compile(r"\d+-\w+-(\d+)-(.+)\.jsonl")


class TrafficFile(NamedTuple):
    path: Path
    num_output_tokens: int
    tenant: str


def shortened(prompt: tuple[int, ...]) -> tuple[int, ...]:
    """Keep a long prompt's opening and end: the learner has to compute all of it, but trains only on the output."""
    if len(prompt) <= MAX_PROMPT_TOKENS:
        return prompt
    return prompt[:_OPENING_TOKENS] + prompt[_OPENING_TOKENS - MAX_PROMPT_TOKENS :]


def list_traffic(folder: Path) -> Iterator[TrafficFile]:
    """Yield the newest file first."""
    for path in sorted(folder.glob("*.jsonl"), reverse=True):
        if match := _NAME.fullmatch(path.name):
            yield TrafficFile(path, int(match[1]), match[2])


def write_traffic(folder: Path, tenant: str, completions: Sequence[CapturedCompletion]) -> None:
    """Add a file atomically. Raises OSError, also if the learner takes the folder away meanwhile."""
    num_tokens = sum(len(completion.tokens) for completion in completions)
    path = folder / f"{time.time_ns()}-{uuid.uuid4().hex[:8]}-{num_tokens}-{tenant}.jsonl"
    staged = path.with_suffix(".part")
    folder.mkdir(PRIVATE, exist_ok=True)
    try:
        with CompletionLog(staged, {"tenant": tenant}) as file:
            for completion in completions:
                file.append(completion)
        staged.rename(path)
    finally:
        staged.unlink(missing_ok=True)


def prune_traffic(folder: Path, max_bytes: int) -> None:
    for index, file in enumerate(list_traffic(folder)):
        with suppress(FileNotFoundError):  # other routers prune too
            max_bytes -= file.path.stat().st_size
            if max_bytes < 0 or index >= MAX_FILES:
                file.path.unlink()
