"""The durations of a model's steps, and what the services add to them."""

from dataclasses import dataclass, replace
from functools import cached_property

from paceline.local.gpu.step_time import GpuModel
from paceline.speculation.cost import CostCurve

_GPU_ROWS = (1, 8, 32, 64, 128, 192, 256, 384, 512, 1024, 2048)


@dataclass(frozen=True)
class StepTimes:
    """Step times at the workload's typical context length. A drafter's step has one sampled row per session."""

    points: tuple[tuple[int, float], ...] = ()  # (sampled rows, seconds); without any, steps take no time
    session_s: float = 0.0  # added by each session after the first, mostly to read its KV cache
    prefill_weight: float = 1.0  # the cost of a row without logits, in sampled rows
    noise: float = 0.0  # standard deviation of the logarithms of repeated timings

    @cached_property
    def _curve(self) -> CostCurve:
        return CostCurve(self.points)

    def seconds(self, sampled_rows: float, num_sessions: int = 1, prefill_rows: float = 0.0) -> float:
        rows = sampled_rows + self.prefill_weight * prefill_rows
        return self._curve.seconds(rows) + (num_sessions - 1) * self.session_s

    def scaled(self, factor: float) -> StepTimes:
        points = tuple((rows, factor * seconds) for rows, seconds in self.points)
        return replace(self, points=points, session_s=factor * self.session_s)


def gpu_step_times(model: GpuModel, context_tokens: float, rows_per_session: int = 1) -> StepTimes:
    """``context_tokens`` are those of one session. A block drafter has several ``rows_per_session``."""
    points = tuple((count, model.step_s(count * rows_per_session, context_tokens)) for count in _GPU_ROWS)
    return StepTimes(points, model.kv_read_s(context_tokens), 1 / rows_per_session)


@dataclass(frozen=True, slots=True)
class Overheads:
    """What the services add to the models' steps."""

    message_s: float = 0.0  # from one service's decision until another acts on it
    message_session_s: float = 0.0  # for each session in the message
    delivery_s: float = 0.0  # taken from the models' cores by streaming a step's tokens to the clients
    delivery_session_s: float = 0.0
    delivery_token_s: float = 0.0
    features_session_s: float = 0.0  # to read, send and unpack the context features of each session after the first
    contention: float = 1.0  # factor on the total time of steps that run on one device at once

    def message(self, num_sessions: int) -> float:
        return self.message_s + num_sessions * self.message_session_s

    def delivery(self, num_sessions: int, num_tokens: float) -> float:
        return self.delivery_s + num_sessions * self.delivery_session_s + num_tokens * self.delivery_token_s

    def with_features(self, times: StepTimes) -> StepTimes:
        """Add to a hidden-state drafter's steps the message that brings their context features."""
        points = tuple(
            (sessions, seconds + self.message(sessions) + (sessions - 1) * self.features_session_s)
            for sessions, seconds in times.points
        )
        return replace(times, points=points)

    def of_round(self, num_sessions: int, num_tokens: float, draft_s: float | None = None) -> float:
        """Return the time between two verify steps. ``draft_s`` is None without drafts, and 0 for lookups.

        Delivery starts when the verdict reaches the router. It hides the messages up to the next use of the cores.
        """
        message_s, delivery_s = self.message(num_sessions), self.delivery(num_sessions, num_tokens)
        if draft_s is None:  # the verifier decodes on credit
            return delivery_s
        if draft_s:
            return message_s + max(delivery_s, message_s) + draft_s + 2 * message_s
        return message_s + max(delivery_s, 3 * message_s)


# Fitted to serving over HTTP on two Zen 5 cores, which the services share with the models and the client.
SHARED_CORES = Overheads(
    message_s=0.001,
    message_session_s=0.00015,
    delivery_s=0.0016,
    delivery_session_s=0.00015,
    delivery_token_s=0.0002,
    features_session_s=0.0005,
)
SPARE_CORES = Overheads(message_s=0.0005, message_session_s=0.00008, features_session_s=0.00025)  # assumed
