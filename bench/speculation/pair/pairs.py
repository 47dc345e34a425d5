"""Pairs of plain and default-settings responses, and the figures that every case reports about them."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import zip_longest
from typing import TypeVar

from bench.lib import stats
from bench.speculation.pair.client import Response
from bench.speculation.pair.workload import Prompt

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Pair:
    """Two responses to one request, measured back to back."""

    prompt: Prompt
    plain: Response
    default: Response

    @property
    def speedup(self) -> float:
        return self.default.rate / self.plain.rate

    def __str__(self) -> str:
        rates = f"{self.plain.rate:.1f} -> {self.default.rate:.1f} tokens/s"
        return f"{self.prompt.kind}, {len(self.default.tokens)} tokens: {rates}, {self.speedup:.2f}x"


def alternating(turn: int, sides: Iterable[T]) -> list[T]:
    """Reverse the order on odd turns, so that drift and warm caches favour no side."""
    return list(sides)[:: -1 if turn % 2 else 1]


def log_progress(line: str) -> None:
    """Print to standard error, which stored reports omit."""
    print(f"  {line}", file=sys.stderr, flush=True)


def round_summary(responses: Iterable[Response]) -> str:
    """Format the mean token counts and wait times of the responses' decode rounds."""
    total = sum((response.counters for response in responses), Counter[str]())
    if not (rounds := total["rounds"]):
        return "no rounds counted"
    return (
        f"per round {total['committed_tokens'] / rounds:.2f} tokens, {total['drafted_tokens'] / rounds:.2f} drafted, "
        f"draft wait {total['draft_wait_us'] / rounds / 1e3:.1f} ms, "
        f"verify wait {total['verify_wait_us'] / rounds / 1e3:.1f} ms; {total['missed_drafts']} late drafts"
    )


def check_identical(compared: Sequence[tuple[Response, Response]]) -> bool:
    """Judge the bar that no token differs. A missing token counts as different, and an empty comparison fails."""
    differs = [a != b for plain, other in compared for a, b in zip_longest(plain.tokens, other.tokens)]
    name = f"tokens that differ from plain decoding: {sum(differs)} of {len(differs)}"
    return stats.bars({name: bool(differs) and not any(differs)})
