"""Verifiers that share one draft GPU, on the services' own schedulers in virtual time."""

from dataclasses import dataclass

from paceline.common.types.params import SpeculationParams
from paceline.engine.interface import RUNNERS_UP
from paceline.evaluation.advisor.step_times import Overheads, gpu_step_times
from paceline.local.gpu.speedup import TYPICAL_CONTEXT_TOKENS, pool_drafting
from paceline.local.gpu.step_time import GpuModel

from bench.round_simulator.services import MEASURED_SERVICES, ServiceTimes
from bench.speculation.pools.fleets import H100, MAX_STREAMS, Pair, Point, Rental, streams_that_fit
from bench.speculation.pools.in_engine import MAX_DRAFT_TOKENS, plain
from bench.speculation.replay.recording import Position, Recording, long_answers
from bench.speculation.replay.virtual import LoadResult, VirtualLoad

NETWORK = Overheads(message_s=0.0002)  # assumed, within one data centre
_MAX_ANSWERS = 32


@dataclass(frozen=True, slots=True)
class Pool:
    pair: Pair
    rental: Rental  # of the draft GPU
    verifiers: int
    streams: int  # of each verifier
    services: ServiceTimes = MEASURED_SERVICES

    def __str__(self) -> str:
        return f"one {self.rental.name} for {self.verifiers} × {self.streams} streams"

    @property
    def drafter(self) -> GpuModel:
        return GpuModel(self.pair.draft, self.rental.card)

    @property
    def fits(self) -> bool:
        has_draft_room = self.verifiers * self.streams <= min(MAX_STREAMS, streams_that_fit(self.drafter))
        return has_draft_room and self.streams <= streams_that_fit(self.pair.target)

    def estimated_speed(self, acceptance: float) -> float:
        """Return the tokens per second of a stream that ``serve`` and ``advise`` expect."""
        target = self.pair.target
        drafting = pool_drafting(target, self.drafter, acceptance, MAX_DRAFT_TOKENS, self.verifiers)
        speedup = max(1.0, drafting.speedup(requests=self.streams))  # the router stops drafts that lose
        return speedup * plain(self.pair).serve(self.streams).speed

    def serve(self, recording: Recording, tokens_per_stream: int) -> tuple[Point, LoadResult]:
        """Warm up for that many tokens, and measure as many. Few streams run on until they have covered the text."""
        all_streams = self.verifiers * self.streams
        answers = long_answers([list(map(_likeliest, output)) for output in recording], min(all_streams, _MAX_ANSWERS))
        text_tokens = len(answers[0])
        load = VirtualLoad(
            answers,
            SpeculationParams(),
            target_curve=gpu_step_times(self.pair.target, TYPICAL_CONTEXT_TOKENS),
            draft_curve=gpu_step_times(self.drafter, TYPICAL_CONTEXT_TOKENS),
            overheads=NETWORK,
            services=self.services,
            num_verifiers=self.verifiers,
            kv_tokens=all_streams * (text_tokens + 2 * TYPICAL_CONTEXT_TOKENS),  # never the limit; `fits` is
        )
        num_tokens = max(text_tokens, all_streams * tokens_per_stream)
        result = load.run(all_streams, num_tokens, num_tokens)
        ranks = self.pair.target.ranks
        price = ranks * H100.dollars_per_hour + self.rental.dollars_per_hour / self.verifiers
        return Point(self.streams, result.tokens_per_s / all_streams, ranks + 1 / self.verifiers, price), result


def _likeliest(position: Position) -> Position:
    """Trees use no further tokens, and replaying them would take time."""
    return Position(position.rank, position.probabilities[: 1 + RUNNERS_UP])
