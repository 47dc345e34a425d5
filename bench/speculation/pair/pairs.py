"""Pairs of plain and default-settings responses, and the figures that every case reports about them."""

import sys
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import zip_longest
from typing import Protocol

from bench.lib import stats
from bench.speculation.pair.client import Response
from bench.speculation.pair.workload import Prompt


class Output(Protocol):
    @property
    def tokens(self) -> Sequence[int]: ...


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


def log_pair(label: str, pair: Pair) -> None:
    warning = "" if pair.plain.tokens == pair.default.tokens else "; TOKENS DIFFER"
    log_progress(f"{label} {pair}; {round_summary([pair.default])}{warning}")


def print_rates(pairs: Sequence[Pair]) -> None:
    """Print each side's decode rate, and the speedup of the whole requests whose prompts were cached alike."""
    for side in ("plain", "default"):
        responses = [getattr(pair, side) for pair in pairs]
        rates = stats.spread([response.rate for response in responses])
        print(f"{side:10} {rates} tokens/s; {round_summary(responses)}")
    if alike := [pair for pair in pairs if pair.plain.cached_tokens == pair.default.cached_tokens]:
        speedups = stats.spread([pair.plain.total_s / pair.default.total_s for pair in alike])
        cached = sum(pair.plain.cached_tokens for pair in alike) / sum(len(pair.plain.prompt_tokens) for pair in alike)
        print(
            f"whole-request speedup {speedups} in {len(alike)} pairs, {cached:.0%} of the prompt cached on both sides"
        )


def by_kind(pairs: Sequence[Pair]) -> dict[str, list[Pair]]:
    kinds: dict[str, list[Pair]] = {}
    for pair in pairs:
        kinds.setdefault(pair.prompt.kind, []).append(pair)
    return kinds


def print_kinds(pairs: Sequence[Pair]) -> None:
    for kind, group in by_kind(pairs).items():
        speedup = stats.spread([pair.speedup for pair in group])
        print(f"{kind:10} speedup {speedup}; {round_summary(pair.default for pair in group)}", flush=True)


def check_identical(compared: Sequence[tuple[Output, Output]]) -> bool:
    """Judge the bar that no token differs. A missing token counts as different, and an empty comparison fails."""
    differs = [a != b for plain, other in compared for a, b in zip_longest(plain.tokens, other.tokens)]
    name = f"tokens that differ from plain decoding: {sum(differs)} of {len(differs)}"
    return stats.bars({name: bool(differs) and not any(differs)})
