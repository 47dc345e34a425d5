"""The engine seam: a step is a pure plan, run as one ragged forward pass for many sessions at once.

An engine owns weights and KV state and nothing else. It does not know about rounds, drafts or stops; a verifier and
a model drafter drive it with the same plans. ``step`` blocks and always runs in the thread that loaded the engine
(see runtime.compute), as does ``read_features``; ``reserve``, ``admit``, ``publish``, ``free`` and ``locate_features``
are bookkeeping: they compute nothing, and may be called from another thread meanwhile; the first four for sessions that
are not in the step.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol, runtime_checkable

from torch import Tensor

from paceline.sampling.logits_processors import RowLogitsProcessor
from paceline.types.messages import Draft, SparseDistribution, TokenLogprobs
from paceline.types.params import SamplingParams

if TYPE_CHECKING:  # which is made of what is here
    from paceline.engine.kv_cache.blocks import Blocks


@dataclass(frozen=True, slots=True)
class Slice:
    """The rows of one session in a step.

    Tokens are written at positions ``start … start + len(tokens) - 1``; everything the engine held at or after
    ``start`` is forgotten, which is how a rejected draft is rolled back. The last ``samples`` rows are sampled: row r
    yields the token after it, drawn with the noise of output position ``position(r) + 1 - prompt_len``. The first
    ``len(scored)`` rows yield the log probabilities of the tokens that are known to follow them.
    """

    session_id: str
    start: int
    tokens: tuple[int, ...]
    samples: int  # 0 <= samples <= len(tokens)
    sampling: SamplingParams
    prompt_len: int
    choice: int = 0
    shaping: tuple[RowLogitsProcessor, ...] = ()  # of each sampled row, or of none
    logprobs: int | None = None  # likeliest tokens to report with each sampled one; None reports nothing
    scored: tuple[int, ...] = ()  # of the prompt, the tokens that follow the first rows
    scored_likeliest: int = 0  # likeliest tokens to report with each of them
    drafts: tuple[
        Draft, ...
    ] = ()  # what the first of the sampled rows are to judge, one each; see ``batch_sampler.draw``
    proposes: bool = False  # the sampled rows draw drafts for rejection mode
    hidden: bool = False  # whether its rows' hidden states are to be returned, as the plan says which
    confidence: bool = False  # whether to return the highest probability of its last row

    def __post_init__(self) -> None:
        assert self.start >= 0, self
        assert self.tokens, self
        assert 0 <= self.samples <= len(self.tokens) - len(self.scored), self
        assert len(self.shaping) in (0, self.samples), self
        assert not self.drafts or len(self.drafts) < self.samples, self

    @property
    def end(self) -> int:
        """Length of the session's KV state after the step."""
        return self.start + len(self.tokens)

    @property
    def logit_rows(self) -> list[int]:
        """The rows whose logits are wanted, by their place in ``tokens``: the scored ones, then the sampled ones."""
        return [*range(len(self.scored)), *range(len(self.tokens) - self.samples, len(self.tokens))]

    @property
    def first_noise_position(self) -> int:
        """Output position (0 is the first generated token) of the first sampled token."""
        return self.end - self.samples + 1 - self.prompt_len


@dataclass(frozen=True, slots=True)
class WantedStates:
    """Hidden states to be returned with a step, of the slices that say so. Layers count as in ``taps``."""

    layers: tuple[int, ...]  # ascending
    last: bool = False  # also those after the final norm


@dataclass(frozen=True, slots=True)
class Hidden:
    """Hidden states of one slice's rows, in the model's dtype."""

    layers: Tensor  # [rows, len(wanted.layers) * hidden_size], side by side in the order asked for
    last: Tensor | None = None  # [rows, hidden_size], after the final norm


@dataclass(frozen=True, slots=True)
class StepPlan:
    """One forward pass. A session appears at most once."""

    step_id: int
    slices: tuple[Slice, ...]
    wanted: WantedStates | None = None  # of the slices with ``hidden``

    def __post_init__(self) -> None:
        assert (self.wanted is not None) == any(piece.hidden for piece in self.slices), self

    @property
    def rows(self) -> int:
        return sum(len(piece.tokens) for piece in self.slices)


@dataclass(frozen=True, slots=True)
class Scores:
    """Log probabilities of one slice: of its scored tokens, and of the sampled ones if they were asked for."""

    prompt: tuple[TokenLogprobs, ...] = ()
    samples: tuple[TokenLogprobs, ...] = ()


@dataclass(frozen=True, slots=True)
class SliceResult:
    """One slice's part in a step's result."""

    samples: tuple[int, ...]
    scores: Scores = Scores()
    distributions: tuple[SparseDistribution, ...] = ()  # what its drafts were drawn from, if it proposes
    relaxed: tuple[bool, ...] = ()  # which samples are drafts kept in place of the target's own; () for none
    hidden: Hidden | None = None  # if it asked for them
    error: Exception | None = None  # see StepResult.errors
    confidence: float | None = None  # if it asked for it


@dataclass(frozen=True, slots=True)
class StepResult:
    """Sampled tokens, one tuple per slice of the plan, ``slice.samples`` long; and the step's duration.

    ``sampling.NO_TOKEN`` stands where the options leave no token, and where something went wrong with that row alone:
    then ``errors`` says what, for the first row of the slice without a token. A slice with an error and no samples
    failed as a whole. ``scores`` and all after it have one entry per slice, or none at all if there is nothing to say
    in them.
    """

    samples: tuple[tuple[int, ...], ...]
    duration_s: float
    scores: tuple[Scores, ...] = ()
    distributions: tuple[tuple[SparseDistribution, ...], ...] = ()
    relaxed: tuple[tuple[bool, ...], ...] = ()
    hidden: tuple[Hidden | None, ...] = ()
    errors: tuple[Exception | None, ...] = ()
    confidences: tuple[float | None, ...] = ()

    def by_slice(self) -> list[SliceResult]:
        """The same, slice by slice."""
        count = len(self.samples)
        columns = (
            self.samples,
            self.scores or (Scores(),) * count,
            self.distributions or ((),) * count,
            self.relaxed or ((),) * count,
            self.hidden or (None,) * count,
            self.errors or (None,) * count,
            self.confidences or (None,) * count,
        )
        return [SliceResult(*each) for each in zip(*columns, strict=True)]


@dataclass(frozen=True, slots=True)
class KvRequest:
    """What a session asks of the KV state when it starts, or starts again."""

    session_id: str
    tokens: Sequence[int]  # prompt and committed
    max_len: int  # positions to set aside; ``reserve`` sets aside more
    tenant: str = ""  # the authenticated one; pages are shared within a tenant
    share: bool = True  # whether pages other sessions computed will do; not for one that asks for the prompt's logits
    spare: int = 0  # positions that must be left for others to grow into

    def __post_init__(self) -> None:
        assert 0 < len(self.tokens) <= self.max_len, (len(self.tokens), self.max_len)


@dataclass(frozen=True, slots=True)
class FeatureRows:
    """Where the context features of consecutive positions of a session lie."""

    projector: str  # its fingerprint
    slots: tuple[int, ...]
    missing: bool = False  # some never came with the KV state, which others computed: these rows can't be read


@dataclass(frozen=True, slots=True)
class EngineInfo:
    """What a model is, and what fixes the bits of its logits."""

    model_id: str
    fingerprint: str  # SHA-256 over weights and configuration
    vocab_size: int
    context_length: int
    eos_token_ids: tuple[int, ...]
    numerics: dict[str, str] = field(default_factory=dict)  # facts behind the numerics class
    numerics_class: str = ""  # hash over them
    kv_tokens: int = 0  # KV positions the engine can hold
    row_tile: int = 1  # rows a step is padded to
    layers: int = 0  # decoder layers
    hidden_size: int = 0  # width of their outputs
    features: dict[str, int] = field(default_factory=dict)  # projector's fingerprint -> bytes of one position's
    feature_dtype: str = "bfloat16"  # of their numbers


class Engine(Protocol):
    """A model that runs steps."""

    @property
    def info(self) -> EngineInfo: ...

    @property
    def blocks(self) -> Blocks:
        """Its published pages, to be moved."""
        ...

    @property
    def kv_held(self) -> int:
        """KV positions that sessions hold; what is kept for others to start on is free."""
        ...

    def reserve(self, session_id: str, max_len: int) -> bool:
        """Set aside KV space for a session of up to ``max_len`` positions; False if it does not fit now.

        Reserving again for a held session keeps its state and grows the reservation if need be.
        """
        ...

    def admit(self, request: KvRequest) -> int | None:
        """Reserve for a session that holds nothing, on pages with the same tokens if others published some.

        Returns:
            Leading positions that need not be computed: at most len(tokens) - 1. None if the session does not fit now;
            then nothing changed.
        """
        ...

    def publish(self, session_id: str, tokens: Sequence[int], length: int) -> None:
        """Let sessions to come share the first ``length`` positions of an admitted session, which hold those tokens.

        They are committed: the session may not write there again, unless it is admitted anew.
        """
        ...

    def free(self, session_id: str, *, keep: bool = True, over: bool = True) -> None:
        """Give a session's KV space back. Unknown sessions are ignored.

        What it published stays there for others until somebody needs the room; without ``keep`` it is forgotten.
        ``over`` is False for a session that will be admitted again.
        """
        ...

    def step(self, plan: StepPlan) -> StepResult:
        """Run one forward pass and sample. Every session of the plan must be reserved.

        ``slice.start`` may not exceed what the engine holds of the session. Where it raises, every session holds what
        it held before its ``start``, and the same slices may be run again; ``isolation.step`` does.
        """
        ...

    def check(self) -> None:
        """Run a row that is no session's, and raise what a step raises if it is the engine that is broken."""
        ...

    def locate_features(self, session_id: str, projector: str, start: int, end: int) -> FeatureRows:
        """Where the features of positions start … end - 1 of a reserved session lie, or will once a step wrote them.

        Good until the session's pages change hands, which no read that is handed to the engine's thread now will see:
        what writes to the pages of another session is handed over later.
        """
        ...

    def read_features(self, rows: Sequence[FeatureRows]) -> list[bytes]:
        """The features themselves: rows back to back, in the engine's dtype, little-endian."""
        ...

    def cost_curve(self) -> tuple[tuple[int, float], ...]:
        """Measured (rows, seconds) of a step, in ascending rows."""
        ...


@dataclass(slots=True)
class DraftSequence:
    """One session in a draft loop, updated in place from step to step."""

    session_id: str
    sampling: SamplingParams
    prompt_len: int
    choice: int
    start: int  # position of the first pending token
    pending: list[int]  # tokens to compute before the next one can be sampled
    sampled: int = -1  # result of the last step; negative if the logits were not finite
    confidence: float = 0.0  # the model's own, uncalibrated


class DraftStepper(Protocol):
    """A low-overhead step for sequences without logit processors or rejection sampling."""

    def step(self, sequences: Sequence[DraftSequence]) -> float:
        """Compute all pending tokens and sample as ``Engine.step`` would. Returns the duration in seconds."""
        ...

    def run_consecutively(self, steps: Callable[[], None]) -> None:
        """Call ``steps``, which calls ``step`` several times, and keep the compute threads awake in between."""
        ...


@runtime_checkable
class DraftEngine(Protocol):
    """An engine that may offer a DraftStepper."""

    def draft_stepper(self, max_rows: int) -> DraftStepper | None:
        """None if the model or the device has none."""
        ...
