"""What is known of the workers, and what is wanted of them: the same for the autoscaler and the simulator."""

from __future__ import annotations

from itertools import accumulate
from operator import mul
from typing import Annotated, Literal, Self

from pydantic import Field, PositiveFloat, PositiveInt, model_validator

from paceline.config.base import StrictConfig
from paceline.rounds.cost import CostCurve
from paceline.types.workers import Side


class Profile(StrictConfig):
    """What a target and its drafter take. The defaults are made up, in the likeness of a large model on a GPU;
    `paceline simulate --measure` prints those of a running cluster."""

    step_ms: tuple[tuple[PositiveInt, PositiveFloat], ...] = Field(((1, 40), (128, 46), (1024, 160)), min_length=2)
    """Pairs of a step's rows and what it takes; linear between them and beyond."""
    context_ms: float = Field(0.1, ge=0)
    """That a step takes more for each 1,000 tokens that its sessions have."""
    draft_ms: float = Field(2.0, ge=0)
    """That a drafter's run takes, beside the next two."""
    draft_position_ms: float = Field(1.0, ge=0)
    """For each of the K positions."""
    draft_token_ms: float = Field(0.04, ge=0)
    """For each token drafted."""
    network_ms: float = Field(1.0, ge=0)
    """That a round spends in network and router."""
    session_ms: float = Field(0.0, ge=0)
    """That each session of a step adds to that."""
    acceptance: tuple[Annotated[float, Field(ge=0, le=1)], ...] = Field((0.8, 0.75, 0.7), min_length=1)
    """By position, if all before it were accepted; the last holds for further ones."""
    k: int = Field(4, ge=0, le=64)
    """Draft tokens of a round, at most."""
    step_tokens: int = Field(1024, ge=2)
    """As the verifier's setting."""
    max_sessions: int = Field(128, ge=1)
    """That a verifier has places and KV space for."""


class PoolLimits(StrictConfig):
    """Of one pool."""

    min: int = Field(1, ge=0)
    """Workers at least. With 0, draft workers go while they don't pay."""
    max: int = Field(64, ge=0)
    """Workers at most."""
    gpus: float = Field(1.0, gt=0)
    """What a worker costs: its GPUs, a cheaper one counting as a part."""
    start_s: float = Field(90.0, gt=0)
    """From asking for a worker until it is ready. After twice that it is no longer expected."""
    fallback: int = Field(0, ge=0)
    """Workers at least, once metrics have been missing or wrong for `blind_s`."""

    @model_validator(mode="after")
    def _ordered(self) -> Self:
        if self.min > self.max:
            raise ValueError("a min of max at most")
        return self


class Goals(StrictConfig):
    """What the pools are scaled for, and within what."""

    policy: Literal["joint", "threshold"] = "joint"
    """`joint` looks for the cheapest two sizes that meet the targets; `threshold` goes by sessions and busy time."""
    ttft_ms: float = Field(2000.0, gt=0)
    """Target: until a request's first token."""
    itl_ms: float = Field(75.0, gt=0)
    """Target: between a request's tokens, on average."""
    headroom: float = Field(1.8, ge=0.5, le=10)
    """`joint` plans for so many times the load it expects."""
    threshold: float = Field(0.3, gt=0, le=1)
    """`threshold` aims at this share of the verifiers' places, and of the draft workers' time."""
    verifiers: PoolLimits = PoolLimits()
    drafts: PoolLimits = PoolLimits()
    interval_s: float = Field(10.0, gt=0)
    """Between decisions. Load is averaged over about six of them."""
    cooldown_s: float = Field(30.0, ge=0)
    """Between two changes of a pool, unless it must grow by two workers and a tenth, or more."""
    settle_s: float = Field(120.0, ge=0)
    """A pool shrinks only to the most it was meant to have within this time."""
    blind_s: float = Field(600.0, gt=0)
    """How long sizes are held while metrics are missing or wrong."""
    probe_s: float = Field(300.0, gt=0)
    """After so long without draft workers one is tried, to see whether drafts pay again."""
    gpu_hours_per_day: float | None = Field(None, gt=0)
    """Budget. It comes evenly; half a day's can be saved for peaks. Pools keep their `min` whatever it is."""

    def of(self, side: Side) -> PoolLimits:
        return self.verifiers if side is Side.VERIFIER else self.drafts


class Curves:
    """A profile as functions; seconds.

    Args:
        slower: how many times longer than it says a step takes, and a drafter's run.
    """

    def __init__(self, profile: Profile, slower: tuple[float, float] = (1.0, 1.0)) -> None:
        self.profile = profile
        self._step = CostCurve([(rows, slower[0] * ms / 1e3) for rows, ms in profile.step_ms]).seconds
        self._context_s, self._draft_unit = slower[0] * profile.context_ms / 1e6, slower[1] / 1e3
        chances = (*profile.acceptance, *[profile.acceptance[-1]] * profile.k)[: profile.k]
        self.survival = tuple(accumulate(chances, mul))
        """Chance that the draft at each position is accepted."""
        self.tau = tuple(accumulate(self.survival, initial=1.0))
        """Tokens that a round commits, by its draft tokens."""

    def step_s(self, rows: float, context: float) -> float:
        """Of a step whose sessions have ``context`` tokens together."""
        return self._step(rows) + self._context_s * context

    def draft_s(self, k: float, sessions: float) -> float:
        """Of one draft worker's run."""
        it = self.profile
        return k and self._draft_unit * (it.draft_ms + k * (it.draft_position_ms + it.draft_token_ms * sessions))

    def network_s(self, sessions: float) -> float:
        return (self.profile.network_ms + self.profile.session_ms * sessions) / 1e3
