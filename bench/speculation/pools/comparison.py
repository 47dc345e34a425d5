"""Prints the fleets of each target, and how its pools compare. The plot in the docs is drawn from these lines."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from statistics import fmean
from typing import NamedTuple

from paceline.local.gpu.speedup import TYPICAL_CONTEXT_TOKENS

from bench.lib import stats
from bench.round_simulator.services import FREE_SERVICES
from bench.speculation.pools import in_engine
from bench.speculation.pools.fleets import H100, L40S, Pair, Point
from bench.speculation.pools.pool import NETWORK, Pool
from bench.speculation.replay.recording import Recording

MAX_ESTIMATE_ERROR = 0.1
_DRAFT_IN_ENGINE = "the draft in the engine"


class Outcome(NamedTuple):
    pool: Pool
    point: Point


_GAINS: dict[str, Callable[[Point, Point], float]] = {  # of one point over another with as many streams
    "speed": lambda ours, theirs: ours.speed / theirs.speed,
    "tokens per GPU": lambda ours, theirs: ours.tokens_per_gpu_s / theirs.tokens_per_gpu_s,
    "tokens per dollar": lambda ours, theirs: theirs.dollars_per_million / ours.dollars_per_million,
}


def describe_inputs(recording: Recording) -> None:
    print(f"SIMULATED; decoding with contexts of {TYPICAL_CONTEXT_TOKENS:,} tokens")
    print(f"sampled text: {sum(map(len, recording))} tokens, of which the draft predicts {_acceptance(recording):.0%}")
    print("assumed dollars per hour:", ", ".join(f"{one.name} {one.dollars_per_hour:g}" for one in (H100, L40S)))
    print(f"assumed network latency, ms: {1e3 * NETWORK.message_s:g}")
    print("streams are those of one verifier, speeds those of one stream, and costs are for a million tokens")


class Comparison:
    def __init__(self, recording: Recording, tokens_per_stream: int) -> None:
        self._recording = recording
        self._tokens_per_stream = tokens_per_stream
        self._num_differing = 0
        self._estimate_errors: list[float] = []

    def run(self, pair: Pair, pools: Sequence[Pool]) -> None:
        print(f"\ntarget: {pair.name}")
        rivals = {
            "plain decoding": in_engine.plain(pair),
            _DRAFT_IN_ENGINE: in_engine.with_draft_model(pair, self._recording),
            "a head": in_engine.with_head(pair),
        }
        for name, engine in rivals.items():
            _print_curve(name, engine)
        outcomes = [self._measure(pool) for pool in pools if pool.fits]
        if not outcomes:
            print("no pool has room for these loads")
            return
        for name, engine in rivals.items():
            for measure in _GAINS:
                best = _best(outcomes, measure, engine)
                print(f"best pool against {name}, {measure}: {_gain(best.point, measure, engine):.2f} ({best.pool})")
        self._vary(_best(outcomes, "tokens per GPU", rivals[_DRAFT_IN_ENGINE]).pool)

    def judge(self) -> bool:
        errors = self._estimate_errors
        print(f"\nlargest error of the estimate: {max(errors, default=0):.0%}")
        is_close = stats.goal_at_most(
            "mean error of the estimate", fmean(errors) if errors else None, MAX_ESTIMATE_ERROR
        )
        is_exact = not self._num_differing
        return stats.bars({f"tokens that differ from the recording: {self._num_differing}": is_exact}) and is_close

    def _measure(self, pool: Pool) -> Outcome:
        point, result = pool.serve(self._recording, self._tokens_per_stream)
        estimate = pool.estimated_speed(_acceptance(self._recording))
        self._num_differing += result.num_differing
        self._estimate_errors.append(abs(estimate / point.speed - 1))
        line = _line(f"one {pool.rental.name} for {pool.verifiers}", point)
        accepted = result.counters.accepted_tokens / result.counters.rounds
        print(f"{line}; accepted per round {accepted:.2f}; estimated speed {estimate:.1f}", flush=True)
        return Outcome(pool, point)

    def _vary(self, pool: Pool) -> None:
        """Show how far the result rests on the two least certain inputs."""
        draft = pool.pair.draft
        slow_pair = replace(pool.pair, draft=replace(draft, layers=2 * draft.layers))
        variants = {
            "the services took no CPU time": replace(pool, services=FREE_SERVICES),
            "the draft's kernels had twice the latency": replace(pool, pair=slow_pair),
        }
        for condition, variant in variants.items():
            point, _ = variant.serve(self._recording, self._tokens_per_stream)
            gain = _gain(point, "tokens per GPU", in_engine.with_draft_model(variant.pair, self._recording))
            print(f"tokens per GPU against {_DRAFT_IN_ENGINE}, if {condition}: {gain:.2f} ({pool})", flush=True)


def _acceptance(recording: Recording) -> float:
    return fmean(position.rank == 0 for output in recording for position in output)


def _gain(point: Point, measure: str, rival: in_engine.IdealEngine) -> float:
    return _GAINS[measure](point, rival.serve(min(point.streams, rival.max_streams)))


def _best(outcomes: Sequence[Outcome], measure: str, rival: in_engine.IdealEngine) -> Outcome:
    return max(outcomes, key=lambda outcome: _gain(outcome.point, measure, rival))


def _print_curve(name: str, engine: in_engine.IdealEngine) -> None:
    most = engine.max_streams
    print(f"streams that fit with {name}: {most}")
    for streams in sorted({most, *(2**power for power in range(most.bit_length()))}):
        print(_line(name, engine.serve(streams)))


def _line(fleet: str, point: Point) -> str:
    return f"  {fleet}, {point.streams} streams: {point.speed:.1f} tokens/s, ${point.dollars_per_million:.3f}"
