"""Decodes the same requests with several settings, and compares their speed."""

import statistics
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from itertools import zip_longest
from typing import NamedTuple

from paceline.common.types.params import SpeculationMode, SpeculationParams
from paceline.common.types.requests import Committed, Request
from paceline.router.router import Router

from bench.lib import stats
from bench.lib.stats import alternating
from bench.speculation.pair.pairs import log_progress

AHEAD = "ahead"
AUTO = SpeculationParams(continuations=False)
SERIAL_KS = (3, 5, 7)


class Setting(NamedTuple):
    router: Router
    speculation: SpeculationParams = AUTO


@dataclass(slots=True)
class Samples:
    """One setting's results, by request."""

    rates: list[float] = field(default_factory=list)
    outputs: list[list[int]] = field(default_factory=list)
    counters: Counter[str] = field(default_factory=Counter)  # the router's, after each first token

    @property
    def hit_rate(self) -> float | None:
        rounds = sum(self.counters[f"ahead_{name}"] for name in ("hits", "misses", "absent"))
        return self.counters["ahead_hits"] / rounds if rounds else None

    def __str__(self) -> str:
        counters = self.counters
        per_round = {name: total / max(1, counters["rounds"]) for name, total in counters.items()}
        draft_ms, verify_ms, hidden_ms = (
            per_round.get(f"{name}_us", 0) / 1e3 for name in ("draft_wait", "verify_wait", "hidden_draft")
        )
        text = (
            f"{statistics.geometric_mean(self.rates):.1f} tokens/s; per round {per_round['committed_tokens']:.2f} "
            f"tokens, draft wait {draft_ms:.1f} ms, verify wait {verify_ms:.1f} ms"
        )
        if self.hit_rate is None:
            return text
        results = ", ".join(f"{counters[f'ahead_{name}']} {name}" for name in ("hits", "misses", "absent"))
        return f"{text}, {hidden_ms:.1f} ms hidden; of {counters['rounds']} rounds {results}"


def serial_settings(router: Router, label: str = "serial", ks: Sequence[int] = SERIAL_KS) -> dict[str, Setting]:
    fixed = {f"{label}, K = {k}": SpeculationParams(SpeculationMode.FIXED, k, "model") for k in ks}
    return {name: Setting(router, speculation) for name, speculation in {f"{label}, auto": AUTO, **fixed}.items()}


async def decode_all(requests: Sequence[Request], settings: Mapping[str, Setting]) -> dict[str, Samples]:
    """Decode each request with every setting, and print a summary of each."""
    samples = {name: Samples() for name in settings}
    for turn, request in enumerate(requests):
        for name in alternating(turn, settings):
            await decode(request, settings[name], samples[name])
        rates = ", ".join(f"{name} {measured.rates[-1]:.1f}" for name, measured in samples.items())
        log_progress(f"{turn + 1}/{len(requests)} {rates}")
    for name, measured in samples.items():
        print(f"{name}: {measured}")
    return samples


async def decode(request: Request, setting: Setting, samples: Samples) -> None:
    router = setting.router
    tokens: list[int] = []
    first_at = last_at = 0.0
    before = Counter[str]()
    async for event in router.generate(replace(request, speculation=setting.speculation)):
        if isinstance(event, Committed):
            last_at = time.perf_counter()
            if not tokens:
                first_at, num_first, before = last_at, len(event.verdict.tokens), _counters(router)
            tokens += event.verdict.tokens
    samples.rates.append((len(tokens) - num_first) / (last_at - first_at))
    samples.outputs.append(tokens)
    samples.counters += _counters(router) - before


def _counters(router: Router) -> Counter[str]:
    return Counter(asdict(router.snapshot().rounds))


def judge_speedup(samples: Mapping[str, Samples], label: str, bar: float) -> bool:
    """Compare drafting ahead with the fastest of the settings whose name starts with ``label``."""
    serial = [name for name in samples if name.startswith(f"{label},")]
    best = max(serial, key=lambda name: statistics.geometric_mean(samples[name].rates))
    return stats.goal_at_least(f"speedup over {best}", stats.ratio(samples[AHEAD].rates, samples[best].rates), bar)


def judge_identical(expected: Sequence[Sequence[int]], samples: Mapping[str, Samples]) -> bool:
    outputs = (pair for measured in samples.values() for pair in zip(expected, measured.outputs, strict=True))
    differs = [ours != theirs for pair in outputs for ours, theirs in zip_longest(*pair)]
    return stats.bars({f"tokens that differ: {sum(differs)} of {len(differs)}": bool(differs) and not any(differs)})
