"""A steady load in virtual time, and the rate of drafting inside the engine."""

from __future__ import annotations

import gc
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property

from paceline.config.router import RouterConfig
from paceline.simulation.step_times import Overheads, StepTimes
from paceline.types.params import SpeculationParams

from bench.speculation.replay.engine import TARGET_CURVE
from bench.speculation.replay.recording import Position, Recording
from bench.speculation.replay.virtual import LoadResult, VirtualLoad

MAX_DRAFT_TOKENS: int = RouterConfig.model_fields["default_draft_tokens"].default
# A message takes 1 ms in the network. The host time, 0.3 ms and 0.02 ms for each session, is assumed.
OVERHEADS = Overheads(message_s=0.0013, message_session_s=0.00002)
_MIN_WARM_UP_TOKENS = 100
_WARM_UP_TOKENS_PER_REQUEST = 25
_MIN_MEASURED_TOKENS_PER_REQUEST = 80
_OUTPUT_MARGIN = 3  # so that not even the fastest request ends during the measurement


@dataclass(frozen=True)
class Scenario:
    """The requests start at evenly spaced places of one text, which repeats."""

    text: Sequence[Position]
    num_requests: int
    target_step_s: float
    draft_step_s: float

    @cached_property
    def target_times(self) -> StepTimes:
        return _step_times(self.target_step_s)

    @cached_property
    def draft_times(self) -> StepTimes:
        return _step_times(self.draft_step_s)

    @property
    def warm_up_tokens(self) -> int:
        return max(_MIN_WARM_UP_TOKENS, _WARM_UP_TOKENS_PER_REQUEST * self.num_requests)

    @property
    def measured_tokens(self) -> int:
        return max(len(self.text), _MIN_MEASURED_TOKENS_PER_REQUEST * self.num_requests)

    @cached_property
    def outputs(self) -> Recording:
        length = _OUTPUT_MARGIN * (self.warm_up_tokens + self.measured_tokens) // self.num_requests
        starts = (index * len(self.text) // self.num_requests for index in range(self.num_requests))
        return [[self._at(start + offset) for offset in range(length)] for start in starts]

    @cached_property
    def in_engine_tokens_per_s(self) -> float:
        """With the best fixed K, if a round takes K draft steps, one target step and no host time."""
        return max(map(self._in_engine_tokens_per_s, range(1, MAX_DRAFT_TOKENS + 1)))

    def serve(self, *, charges_host: bool) -> LoadResult:
        """Run the services' own schedulers."""
        load = VirtualLoad(
            self.outputs,
            SpeculationParams(),
            target_curve=self.target_times.points,
            draft_curve=self.draft_times.points,
            overheads=replace(OVERHEADS, tree_time_factor=float(charges_host)),
        )
        gc.freeze()  # as a worker does after loading
        try:
            return load.run(self.num_requests, self.warm_up_tokens, self.measured_tokens)
        finally:
            gc.unfreeze()

    def _in_engine_tokens_per_s(self, k: int) -> float:
        num_tokens = 0
        num_rounds = 0
        while num_tokens < len(self.text):
            num_accepted = next((offset for offset in range(k) if self._at(num_tokens + offset).rank), k)
            num_tokens += num_accepted + 1
            num_rounds += 1
        draft_s = k * self.draft_times.seconds(self.num_requests)
        verify_s = self.target_times.seconds((k + 1) * self.num_requests)
        return self.num_requests * num_tokens / (num_rounds * (draft_s + verify_s))

    def _at(self, position: int) -> Position:
        return self.text[position % len(self.text)]


def _step_times(one_row_s: float) -> StepTimes:
    times = StepTimes(TARGET_CURVE)
    return times.scaled(one_row_s / times.seconds(1))
