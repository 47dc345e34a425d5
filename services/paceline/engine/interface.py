"""The engine interface: each step is one ragged forward pass over many sessions, described by a StepPlan.

An engine owns the weights and the KV cache. It knows nothing of rounds or stop conditions, and serves verifiers and
draft models alike. ``step`` and ``read_features`` block and run on the thread that loaded the engine (see
``common.runtime.threads.compute``). ``reserve``, ``admit``, ``publish``, ``free`` and ``locate_features`` are
bookkeeping and may be called from another thread during a step, ``admit`` and ``free`` only for sessions that are not
in that step.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from typing import NamedTuple, Protocol, runtime_checkable

from torch import Tensor

from paceline.common.types.capabilities import Capabilities
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.images import TEXT_ONLY, ImageSupport, ImageTokens, Pixels
from paceline.common.types.messages import Draft, SparseDistribution, TokenLogprobs
from paceline.common.types.params import SamplingParams
from paceline.common.types.static_frozen import static_frozen_dataclass
from paceline.common.types.workers import ComputeResources, HeadInfo
from paceline.engine.kv_cache.blocks import Blocks
from paceline.engine.kv_cache.pages import KvRequest
from paceline.engine.sampling.logits_processors import RowLogitsProcessor

RUNNERS_UP = 3  # per draft token, as candidates for branches
MAX_RUNNERS_UP = 11  # that a DraftStepper can return


@static_frozen_dataclass(frozen=True, slots=True)
class Slice:
    """One session's rows in a step.

    The tokens are written at positions [start, end). KV entries from ``start`` on are discarded first, which is how
    rejected drafts are rolled back. Each of the last ``samples`` rows samples the next token, using the noise of that
    token's output position. The first ``len(scored)`` rows return prompt logprobs.

    With recurrent layers, ``start`` may go back only into the previous slice's drafts, or to that slice's own start.

    The last ``samples - 1`` tokens are drafts.
    """

    session_id: str
    start: int
    tokens: tuple[int, ...]
    samples: int
    sampling: SamplingParams
    prompt_len: int
    choice: int = 0
    logits_processors: tuple[RowLogitsProcessor, ...] = ()  # one per sampled row, or empty
    logprobs: int | None = None  # top logprobs per sampled token; None disables logprobs
    scored: tuple[int, ...] = ()  # the prompt token that follows each of the first rows
    prompt_logprobs: int = 0  # top logprobs per scored token
    drafts: tuple[Draft, ...] = ()  # verified by the first sampled rows, one each; see ``batch_sampler.draw``
    proposes: bool = False  # sample draft tokens for rejection mode
    hidden: bool = False  # return the hidden states in the plan's ``hidden_spec``
    confidence: bool = False  # return the last row's highest probability
    alternatives: int = 0  # return this many of each sampled row's likeliest tokens; see ``sampling.alternatives``
    logits: bool = False  # return the last sampled row's raw logits

    def __post_init__(self) -> None:
        assert self.start >= 0, self
        assert self.tokens, self
        assert 0 <= self.samples <= len(self.tokens) - len(self.scored), self
        assert len(self.logits_processors) in (0, self.samples), self
        assert not self.drafts or len(self.drafts) < self.samples, self

    @property
    def end(self) -> int:
        return self.start + len(self.tokens)

    @property
    def first_draft_position(self) -> int:
        return self.end - self.samples + 1

    @property
    def logit_rows(self) -> list[int]:
        """Indices in ``tokens`` of the rows that need logits: the scored rows, then the sampled rows."""
        return [*range(len(self.scored)), *range(len(self.tokens) - self.samples, len(self.tokens))]

    @property
    def first_noise_position(self) -> int:
        """Output position of the first sampled token; the first generated token has position 0."""
        return self.first_draft_position - self.prompt_len


@dataclass(frozen=True, slots=True)
class HiddenStatesSpec:
    layers: tuple[int, ...]  # ascending; -1 is the embedding's output, i that of decoder layer i
    last: bool = False  # also return the output of the final norm


def require_layers(layers: Collection[int], count: int, name: str) -> None:
    """Raises InvalidRequest for the setting ``name`` unless ``layers`` are valid in a model with ``count`` layers."""
    if not layers or list(layers) != sorted(set(layers)) or min(layers) < -1 or max(layers) >= count:
        expected = f"distinct layers in ascending order, between -1 (the embedding) and {count - 1}"
        raise InvalidRequest(name, expected=expected, got=list(layers))


@dataclass(frozen=True, slots=True)
class HiddenStates:
    """The hidden states of one slice, in the model's dtype."""

    layers: Tensor  # [rows, len(spec.layers) * hidden_size]
    last: Tensor | None = None  # [rows, hidden_size], after the final norm


@dataclass(frozen=True, slots=True)
class StepPlan:
    """One forward pass. A session appears at most once."""

    step_id: int
    slices: tuple[Slice, ...]
    hidden_spec: HiddenStatesSpec | None = None  # applies to the slices that set ``hidden``
    verifies: bool = False  # no sample after a rejected draft is read, so an engine may return NO_TOKEN there

    def __post_init__(self) -> None:
        assert (self.hidden_spec is not None) == (True in map(attrgetter("hidden"), self.slices)), self

    @property
    def rows(self) -> int:
        return sum([len(piece.tokens) for piece in self.slices])


@dataclass(frozen=True, slots=True)
class Scores:
    prompt: tuple[TokenLogprobs, ...] = ()
    samples: tuple[TokenLogprobs, ...] = ()


@static_frozen_dataclass(frozen=True, slots=True)
class SliceResult:
    """One slice's part of a StepResult.

    A sample is ``NO_TOKEN`` if the logits processors masked every token or if its row failed. ``error`` is the failure,
    if any, of the first row without a token. A slice with an error and no samples failed as a whole.
    """

    samples: tuple[int, ...]
    scores: Scores = Scores()
    distributions: tuple[SparseDistribution, ...] = ()  # the draft distributions or the alternatives, if requested
    relaxed: tuple[bool, ...] = ()  # which samples are drafts kept by relaxed acceptance; empty if none is
    hidden: HiddenStates | None = None
    error: Exception | None = None
    confidence: float | None = None
    logits: Tensor | None = None  # [V], on the engine's device


@dataclass(frozen=True, slots=True)
class StepResult:
    """The fields of SliceResult as columns, with one entry per slice. An optional column is empty if it is unused."""

    samples: tuple[tuple[int, ...], ...]
    duration_s: float
    scores: tuple[Scores, ...] = ()
    distributions: tuple[tuple[SparseDistribution, ...], ...] = ()
    relaxed: tuple[tuple[bool, ...], ...] = ()
    hidden: tuple[HiddenStates | None, ...] = ()
    errors: tuple[Exception | None, ...] = ()
    confidences: tuple[float | None, ...] = ()
    logits: tuple[Tensor | None, ...] = ()

    @classmethod
    def of(cls, parts: Sequence[SliceResult], duration_s: float) -> StepResult:
        return cls(
            samples=tuple(part.samples for part in parts),
            duration_s=duration_s,
            scores=tuple(part.scores for part in parts),
            distributions=tuple(part.distributions for part in parts),
            relaxed=tuple(part.relaxed for part in parts),
            hidden=tuple(part.hidden for part in parts),
            errors=tuple(part.error for part in parts),
            confidences=tuple(part.confidence for part in parts),
            logits=tuple(part.logits for part in parts),
        )

    @property
    def has_details(self) -> bool:
        """Whether a verifier must read more than the samples."""
        return bool(self.scores) or any(self.relaxed) or any(self.errors)

    def by_slice(self) -> list[SliceResult]:
        count = len(self.samples)
        columns = (
            self.samples,
            self.scores or (Scores(),) * count,
            self.distributions or ((),) * count,
            self.relaxed or ((),) * count,
            self.hidden or (None,) * count,
            self.errors or (None,) * count,
            self.confidences or (None,) * count,
            self.logits or (None,) * count,
        )
        return [SliceResult(*values) for values in zip(*columns, strict=True)]


@dataclass(frozen=True, slots=True)
class FeatureRows:
    """The slots that hold the context features of consecutive positions of a session."""

    projector: str  # fingerprint
    slots: tuple[int, ...]
    missing: bool = False  # some pages were loaded from a cache tier without features, so the rows are unreadable


@dataclass(frozen=True, slots=True)
class EngineInfo:
    model_id: str
    fingerprint: str  # SHA-256 of the weights and configuration
    vocab_size: int
    context_length: int
    eos_token_ids: tuple[int, ...]
    numerics: dict[str, str] = field(default_factory=dict)  # everything that determines the logits bitwise
    numerics_class: str = ""  # hash of ``numerics``
    kv_tokens: int = 0  # KV cache capacity
    row_tile: int = 1  # a step is padded to a multiple of this many rows
    layers: int = 0  # number of decoder layers
    hidden_size: int = 0
    features: dict[str, int] = field(default_factory=dict)  # projector fingerprint -> bytes per position
    feature_dtype: str = "bfloat16"
    capabilities: Capabilities = field(default_factory=Capabilities)
    resources: ComputeResources | None = None  # None if the engine does not know them
    head: HeadInfo | None = None
    state_sessions: int | None = None  # sessions that can have a recurrent state; None without recurrent layers
    images: ImageSupport | None = None
    text_only_reason: str = TEXT_ONLY  # if it takes no images


class AddedImage(NamedTuple):
    tokens: ImageTokens
    num_bytes: int  # of host memory, until it is removed


class EngineImages(Protocol):
    """The images that an engine's sessions may refer to. Its methods block, and run beside the engine's thread."""

    def add(self, digest: bytes, pixels: Pixels) -> AddedImage:
        """Raises InvalidRequest if the model's processor refuses the image."""

    def remove(self, digests: Sequence[bytes]) -> None: ...


class PagedEngine(Protocol):
    """Steps over a paged KV cache, which is all that a draft model needs."""

    @property
    def info(self) -> EngineInfo: ...

    @property
    def num_used_kv_tokens(self) -> int:
        """KV positions held by sessions. Idle pages in the prefix cache count as free."""

    def reserve(self, session_id: str, max_len: int) -> bool:
        """Reserve KV space for ``max_len`` positions, keeping what the session has. Returns False if it does not fit.

        Raises InvalidRequest beyond the context length, where waiting would not help.
        """

    def admit(self, request: KvRequest) -> int | None:
        """Like ``reserve``, for a session without KV space, but reusing the prefix cache.

        Returns the number of cached tokens, at most ``len(tokens) - 1``, or None without any change if it does not fit.
        """

    def publish(self, session_id: str, tokens: Sequence[int], length: int) -> None:
        """Add an admitted session's first ``length`` tokens to the prefix cache.

        They must be committed: the session cannot overwrite them until it is admitted again.
        """

    def free(self, session_id: str, *, keep: bool = True, finished: bool = True) -> None:
        """Release a session's KV space, if it has any.

        Its published pages stay in the prefix cache if ``keep`` is set. ``finished`` is False for a preemption.
        """

    def step(self, plan: StepPlan) -> StepResult:
        """Run one forward pass and sample. Every session must be reserved and computed up to its slice's ``start``.

        After an exception, positions before each ``start`` are intact, so ``isolation.step`` can retry the slices.
        """

    def check(self) -> None:
        """Run a dummy row, which raises if the engine itself is broken."""

    def cost_curve(self) -> tuple[tuple[int, float], ...]:
        """Return measured (rows, seconds per step) pairs, by ascending rows."""


class Engine(PagedEngine, Protocol):
    """Also serves a verifier's cache tiers and context features."""

    @property
    def blocks(self) -> Blocks: ...

    def locate_features(self, session_id: str, projector: str, start: int, end: int) -> FeatureRows:
        """Locate the features of a reserved session's positions [start, end), which need not be computed yet.

        The result is valid until the pages are reallocated. A read that is submitted to the engine's thread now is
        safe, because any step that could overwrite them is submitted later.
        """

    def read_features(self, rows: Sequence[FeatureRows]) -> list[bytes]:
        """Return each range's features as contiguous little-endian rows in the engine's dtype."""


@runtime_checkable
class ForkingEngine(PagedEngine, Protocol):
    def fork(self, parent_id: str, fork_id: str, length: int, max_len: int) -> bool:
        """Start a session on the KV entries of its parent's first ``length`` positions. False if it does not fit.

        Full pages are shared, so the parent must not be stepped until its forks are freed. Context features are not
        copied. Call it in the engine's thread.
        """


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
    num_runners_up: int = 0
    runners_up: tuple[tuple[int, float], ...] = ()  # the next likeliest tokens, with their odds against ``sampled``
    logits: Tensor | None = None  # [V], raw; valid until the next step
    needs_all_logits: bool = False  # otherwise those of unlikely tokens may be estimates or -inf


class DraftStepper(Protocol):
    """A low-overhead step for sequences without logit processors or rejection sampling."""

    def step(self, sequences: Sequence[DraftSequence]) -> float:
        """Compute all pending tokens and sample as ``Engine.step`` would. Returns the duration in seconds."""

    def run_consecutively(self, steps: Callable[[], None]) -> None:
        """Call ``steps``, which calls ``step`` several times, and keep the compute threads awake in between."""


@dataclass(frozen=True, slots=True)
class DraftLoopResult:
    """The tokens of each sequence, and the model's own confidence in each token."""

    tokens: list[list[int]]  # negative where the logits were not finite
    confidences: list[list[float]]
    duration_s: float


class DraftLoop(Protocol):
    """All steps of a round on a device, for sequences without logit processors or rejection sampling."""

    def run(self, sequences: Sequence[DraftSequence], lengths: Sequence[int]) -> DraftLoopResult:
        """Sample ``lengths`` tokens, at least one, as ``Engine.step`` would. The sequences are not modified.

        Afterwards the KV cache holds the pending tokens and all sampled tokens but the last.
        """


@runtime_checkable
class DraftEngine(Protocol):
    def draft_stepper(self, max_rows: int) -> DraftStepper | None:
        """Return None if the model or the device does not support one."""

    def draft_loop(self) -> DraftLoop | None:
        """Return None on a CPU, where reading each token is free and stopping early saves steps."""
