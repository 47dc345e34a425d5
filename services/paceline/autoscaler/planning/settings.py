"""The performance profile and the scaling goals, shared by the autoscaler and the simulator."""

from functools import lru_cache
from itertools import accumulate
from operator import mul
from typing import Annotated, Literal, Self

from pydantic import Field, PositiveFloat, PositiveInt, model_validator

from paceline.autoscaler.planning.confidence import scheduled_survival
from paceline.common.config.base import StrictConfig
from paceline.common.types.workers import Side
from paceline.speculation.cost import CostCurve

AHEAD_BRANCHES = 4  # per session and draft step, which drafting ahead needs for its hit rate


class Profile(StrictConfig):
    """Performance of a target model and its drafter. The defaults are invented to resemble a large model on a GPU;
    `paceline simulate --measure` prints the profile of a running cluster. The autoscaler needs none: it takes step
    times and limits from the verifiers, and corrects the rest from the traffic."""

    step_ms: tuple[tuple[PositiveInt, PositiveFloat], ...] = Field(((1, 40), (128, 46), (1024, 160)), min_length=2)
    """Pairs of tokens per step and step time, interpolated and extrapolated linearly."""
    context_ms: float = Field(0.1, ge=0)
    """Extra step time per 1,000 tokens of context in the batch."""
    draft_ms: float = Field(2.0, ge=0)
    """Fixed time of a drafter run."""
    draft_position_ms: float = Field(1.0, ge=0)
    """Extra time of a drafter run for each of the K draft positions."""
    draft_token_ms: float = Field(0.04, ge=0)
    """Extra time of a drafter run per draft token in the batch."""
    network_ms: float = Field(1.0, ge=0)
    """Time that a round with drafts spends in the network and the router."""
    session_ms: float = Field(0.0, ge=0)
    """Extra network and router time per session in the step."""
    acceptance: tuple[Annotated[float, Field(ge=0, le=1)], ...] = Field((0.8, 0.75, 0.7), min_length=1)
    """Acceptance rate at each draft position, given that all earlier ones were accepted. The last value repeats."""
    confidence_spread: float = Field(0.0, ge=0, lt=1)
    """Share of the variance in acceptance that the drafter's confidences explain: about 0.4 for SmolLM2-135M and 1.7B.
    Above 0, verifiers spend their rows on the likeliest draft tokens of a batch."""
    ahead_hit_rate: float = Field(0.0, ge=0, le=1)
    """Share of rounds that find drafts in their tree, while draft workers have the time to draft ahead. No round then
    waits, and the others decode one token. `paceline status` reports it. Only the simulator uses it: the autoscaler
    plans for serial rounds."""
    k: int = Field(4, ge=0, le=64)
    """Maximum draft tokens per round."""
    step_tokens: int = Field(1024, ge=2)
    """Token budget of a step, as in the verifier's `step_tokens`."""
    max_sessions: int = Field(128, ge=1)
    """Concurrent sessions per verifier, as limited by its configuration and its KV cache."""


class PoolLimits(StrictConfig):
    """Limits and cost of one worker pool."""

    min: int = Field(1, ge=0)
    """Minimum number of workers. With 0, the draft pool scales to zero while speculation does not pay off."""
    max: int = Field(64, ge=0)
    """Maximum number of workers."""
    gpus: float = Field(1.0, gt=0)
    """Cost of one worker in GPUs. Use a fraction for cheaper hardware."""
    start_s: float = Field(90.0, gt=0)
    """Start-up time of a worker, until the autoscaler has measured it. In the simulator, workers take this long."""
    fallback: int = Field(0, ge=0)
    """Minimum number of workers once metrics have been missing or implausible for `metrics_timeout_s`."""

    @model_validator(mode="after")
    def _check_range(self) -> Self:
        if self.min > self.max:
            raise ValueError("min must not exceed max")
        return self


class Goals(StrictConfig):
    """Latency targets, pool limits and timing of the scaling decisions."""

    policy: Literal["joint", "threshold"] = "joint"
    """`joint` finds the cheapest pair of pool sizes that meets the targets; `threshold` scales by utilisation."""
    ttft_ms: float = Field(2000.0, gt=0)
    """Target time to first token."""
    itl_ms: float = Field(75.0, gt=0)
    """Target inter-token latency, averaged over a request."""
    headroom: float = Field(1.3, ge=0.5, le=10)
    """The `joint` policy provisions for this multiple of the forecast load."""
    burst_quantile: float = Field(0.85, ge=0, le=1)
    """The `joint` policy keeps workers in reserve for bursts that rise faster than workers start: enough to have served
    this fraction of the requests in `burst_window_s`. 0 keeps no reserve."""
    burst_window_s: float = Field(3600.0, gt=0)
    """How long a burst is remembered, up to 4,096 intervals. Unless it is set, that is at most 40 times the verifiers'
    start-up time, and a quarter as long for a burst that has not recurred."""
    threshold: float = Field(0.3, gt=0, le=1)
    """The `threshold` policy's target utilisation of verifier concurrency slots and of draft worker time."""
    verifiers: PoolLimits = PoolLimits()
    drafts: PoolLimits = PoolLimits()
    interval_s: float = Field(5.0, gt=0)
    """Time between decisions."""
    cooldown_s: float = Field(30.0, ge=0)
    """Minimum time between changes to a pool. A scale-up by at least two workers and 10 %, or at the start of a
    burst, is exempt."""
    scale_down_window_s: float = Field(120.0, ge=0)
    """Stabilisation window: a pool shrinks only to the largest size recommended within this time."""
    metrics_timeout_s: float = Field(600.0, gt=0)
    """How long pool sizes are held while metrics are missing or implausible, before `fallback` applies."""
    probe_s: float = Field(120.0, gt=0)
    """After this long without draft workers, one is started to test whether speculation pays off again."""
    gpu_hours_per_day: float | None = Field(None, gt=0)
    """GPU budget. It accrues evenly, and half a day's worth can be saved for peaks. Pools always keep their `min`."""

    def limits(self, side: Side) -> PoolLimits:
        return self.verifiers if side is Side.VERIFIER else self.drafts


class PerfModel:
    """Predicts times in seconds from a profile. The slowdown factors scale its step and drafter times."""

    def __init__(self, profile: Profile, step_slowdown: float = 1.0, draft_slowdown: float = 1.0) -> None:
        self.profile = profile
        self.curve = CostCurve([(tokens, step_slowdown * ms / 1e3) for tokens, ms in profile.step_ms])
        self._step_s = lru_cache(maxsize=4096)(self.curve.seconds)  # the simulator asks for every step
        self._context_token_s = step_slowdown * profile.context_ms / 1e6
        self._draft_scale = draft_slowdown / 1e3
        rates = (*profile.acceptance, *[profile.acceptance[-1]] * profile.k)[: profile.k]
        self.survival = tuple(accumulate(rates, mul))  # unconditional probability that each position is accepted
        self._schedules = profile.confidence_spread > 0 and profile.k > 0
        if self._schedules:
            self.survival = scheduled_survival(rates, profile.confidence_spread)
        self.tau = tuple(accumulate(self.survival, initial=1.0))  # expected tokens committed per round, indexed by K

    def step_s(self, num_tokens: float, context_tokens: float) -> float:
        return self._step_s(num_tokens) + self._context_token_s * context_tokens

    def draft_s(self, k: float, num_sessions: float) -> float:
        """Return the duration of one run on one draft worker, or 0 if ``k`` is 0."""
        profile = self.profile
        # With scheduling, k is a mean: the longest drafts take about twice as many steps.
        positions = min(2 * k, max(k, profile.k)) if self._schedules else k
        run_ms = profile.draft_ms + positions * profile.draft_position_ms + k * profile.draft_token_ms * num_sessions
        return k and self._draft_scale * run_ms

    def ahead_hit_rate(self, k: int, sessions_per_draft_worker: float, step_s: float) -> float:
        """Return the hit rate, which is 0 unless a draft worker can keep all its sessions' trees ahead."""
        if not (k and self.profile.ahead_hit_rate):
            return 0.0
        fits = self.draft_s(k + 1, AHEAD_BRANCHES * max(1.0, sessions_per_draft_worker)) <= step_s
        return self.profile.ahead_hit_rate if fits else 0.0

    def ahead_tau(self, k: int, hit_rate: float) -> float:
        """Return the tokens per round if only hits have drafts."""
        return 1 + hit_rate * float(self.tau[k] - 1)

    def network_s(self, num_sessions: float, k: int) -> float:
        round_trip_ms = self.profile.network_ms if k else 0.0  # without drafts, verifiers decode on credit
        return (round_trip_ms + self.profile.session_ms * num_sessions) / 1e3
