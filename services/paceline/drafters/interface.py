"""The drafter interface: propose up to K tokens for each session in a batch.

A drafter's state is advisory: losing it costs time but never changes the output. Its methods are called from one thread
at a time and may block.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple, Protocol, runtime_checkable

from paceline.speculation.pricing import FREE, Prices
from paceline.types.messages import Candidates, PrefixDigest, Proposal, SessionOpen, SparseDistribution, VerifierLoad
from paceline.types.params import SamplingParams

if TYPE_CHECKING:  # lookup-only workers do not load torch
    from paceline.sampling.logits_processors import GrammarState


@dataclass(frozen=True, slots=True)
class CompiledGrammar:
    """The state of a session's grammar after its first ``num_tokens`` tokens, which another thread computes."""

    state: Future[GrammarState]
    num_tokens: int


@dataclass(slots=True, eq=False)
class DraftSession:
    """A draft worker's advisory copy of the tokens that the target has committed.

    ``tokens`` is append-only, so a drafter may read ``tokens[:base_len]`` while another thread appends. Invariants: 0 <
    prompt_len <= len(tokens), and ``digest`` is the digest of ``tokens``.
    """

    session_id: str
    lease_epoch: int
    drafter: str
    tokens: list[int]  # prompt and committed output
    digest: PrefixDigest
    prompt_len: int
    sampling: SamplingParams
    choice: int
    tenant: str = ""
    continuations: bool = True  # see SpeculationParams
    tokenizer: str = ""  # fingerprint of the target's tokenizer
    prediction: tuple[int, ...] = ()  # the output that the client expects
    defer_prefill: bool = False  # see SessionOpen
    grammar: CompiledGrammar | None = None  # until the drafter takes it; without one, the drafter compiles its own

    def one_hot(self, draft: Sequence[int]) -> tuple[SparseDistribution, ...]:
        """Return the distributions of a deterministic draft. Only rejection mode needs them."""
        return tuple(SparseDistribution((token,), (1.0,)) for token in draft) if self.sampling.rejects else ()

    @classmethod
    def opened(cls, opening: SessionOpen, drafter: str) -> DraftSession:
        return cls(
            session_id=opening.session_id,
            lease_epoch=opening.lease_epoch,
            drafter=drafter,
            tokens=list(opening.tokens),
            digest=PrefixDigest(opening.tokens),
            prompt_len=opening.prompt_len,
            sampling=opening.sampling,
            choice=opening.choice,
            tenant=opening.tenant,
            continuations=opening.continuations,
            tokenizer=opening.tokenizer_fingerprint,
            prediction=opening.prediction,
            defer_prefill=opening.defer_prefill,
        )


@dataclass(frozen=True, slots=True)
class DraftRequest:
    """A request for up to ``max_tokens`` draft tokens after the first ``base_len`` tokens of an open session."""

    session_id: str
    base_len: int
    max_tokens: int  # K >= 1
    budget_s: float = math.inf  # time from the start of the batch until the proposal is useless
    prices: Prices = FREE
    hint: tuple[int, ...] = ()  # a lookup's guess at the same positions
    alternative_gain: float = 0.0  # expected net gain of that guess, in tokens; a model that cannot beat it is not run
    proposer_limits: tuple[tuple[str, int], ...] = ()  # guardrail limits within `auto`, as (model id, draft tokens)
    max_leaves: int = 0
    max_lookup_tokens: int = 0  # if greater than ``max_tokens``, the limit for confident lookups
    load: VerifierLoad | None = None
    max_streamed_tokens: int = 0  # if set, a model drafts one chunk, and later requests may extend it to this length
    num_streamed: int = 0  # if set, it extends the last proposal, which had this many tokens

    def __post_init__(self) -> None:
        assert self.base_len > 0, self
        assert self.max_tokens > 0, self

    @property
    def lookup_limit(self) -> int:
        return max(self.max_tokens, self.max_lookup_tokens)

    def lookup_length(self, match_len: int) -> int:
        """Return the limit after a match of this length. Scoring a long draft after a short match would waste time."""
        return max(self.max_tokens, min(self.max_lookup_tokens, 2 * match_len))


class Guess(NamedTuple):
    """A lookup's tokens, how many of them are worth verifying, and their expected net gain."""

    proposal: Proposal
    length: int
    gain: float


@dataclass(frozen=True, slots=True)
class AheadRequest:
    """A request to draft the next round for the likeliest verdicts on a proposal."""

    round: DraftRequest  # the round that is being verified; the next one has the same limits and prices
    proposal: Proposal
    deadline_s: float  # candidates that are not ready by then are useless
    max_outcomes: int
    was_candidate: bool = False  # the proposal was itself drafted ahead, so ``propose`` has not seen this round
    guess: Callable[[tuple[int, ...], DraftRequest], Guess] | None = None  # the lookups' offer after an outcome


class AheadResult(NamedTuple):
    session_id: str
    base_len: int  # of the round that is being verified
    candidates: Candidates


@dataclass(frozen=True, slots=True)
class Features:
    """Context features of consecutive committed positions of an open session, as sent by its target."""

    session_id: str
    start: int  # position of the first row
    count: int
    data: bytes  # rows back to back, little-endian
    dtype: str = "bfloat16"  # a key of FEATURE_BYTES

    def __post_init__(self) -> None:
        assert self.start >= 0, self.start
        assert self.count > 0, self.count


FEATURE_BYTES = {"bfloat16": 2, "float16": 2, "float32": 4}  # bytes per element


class Drafter(Protocol):
    @property
    def name(self) -> str:
        """The name by which sessions select this drafter."""
        ...

    @property
    def model_id(self) -> str:
        """The model to which its draft tokens are attributed."""
        ...

    @property
    def needs_features(self) -> bool:
        """Whether it needs the target's hidden states in addition to token ids."""
        ...

    def open(self, session: DraftSession) -> None:
        """Open a session, replacing any with the same id. State computed for the old one may be reused."""
        ...

    def close(self, session_id: str) -> None:
        """Drop a session. Unknown ids are ignored."""
        ...

    def propose(self, requests: Sequence[DraftRequest]) -> list[Proposal]:
        """Return one proposal, possibly empty, per request, in order. Requests name distinct open sessions."""
        ...


@dataclass(frozen=True, slots=True)
class Lookup:
    """A lookup's proposal and the length of the match it is based on (0 if there is none)."""

    proposal: Proposal
    match_len: int


class LookupDrafter(Drafter, Protocol):
    """A nearly free drafter that copies earlier text instead of running a model."""

    def look_up(self, requests: Sequence[DraftRequest]) -> list[Lookup]:
        """Like ``propose``, but also return the match lengths."""
        ...

    def peek(self, session_id: str, base_len: int, outcome: Sequence[int], max_tokens: int) -> Lookup:
        """Look up as if ``outcome`` were committed after the last request's ``base_len``. Changes no state."""
        ...


@runtime_checkable
class AheadDrafter(Protocol):
    """A drafter that drafts the next round while the current one is being verified.

    ``propose``, ``open`` and ``close`` cancel such work for their sessions.
    """

    @property
    def drafts_ahead(self) -> bool:
        """Whether its model and engine support it."""
        ...

    @property
    def ahead_pending(self) -> bool:
        """Whether ``draft_ahead`` was interrupted and has work left."""
        ...

    def draft_ahead(
        self, requests: Sequence[AheadRequest], clock: Callable[[], float], interrupted: Callable[[], bool]
    ) -> list[AheadResult]:
        """Start the requests and continue earlier ones, until some are finished or ``interrupted`` after a step."""
        ...


@runtime_checkable
class PrefillingDrafter(Protocol):
    """A drafter that prefills prompts while no round is waiting, mostly during the target's own prefill."""

    @property
    def prefill_pending(self) -> bool: ...

    def is_prefilling(self, session_id: str) -> bool:
        """Whether a session's prefill is unfinished. May be called while another thread runs ``prefill``."""
        ...

    def prefill(self) -> None:
        """Compute one bounded chunk. Blocks."""
        ...


@dataclass(frozen=True, slots=True)
class PrefillReport:
    duration_s: float = 0.0  # the part of a ``propose`` call that was spent on prefills
    deferred: frozenset[str] = frozenset()  # its sessions that got no drafts because their prefill is not done


NO_PREFILL = PrefillReport()


@runtime_checkable
class DeferringDrafter(Protocol):
    """A drafter that may defer prefills, and run them within ``propose`` as far as ``DraftRequest.load`` allows."""

    def take_prefill_report(self) -> PrefillReport:
        """Return the report of the last ``propose`` call, once."""
        ...


@runtime_checkable
class SharedDrafter(Drafter, Protocol):
    """A drafter that serves several names. ``DraftSession.drafter`` is the name that a session selected."""

    @property
    def extra_names(self) -> dict[str, str]:
        """The model id for each name other than ``name``."""
        ...


@runtime_checkable
class FeatureDrafter(Drafter, Protocol):
    """A drafter that reads the target's projected hidden states.

    A request uses the features of positions 0 … base_len - 2. The anchor token after them has none yet.
    """

    @property
    def projector(self) -> str:
        """The fingerprint of the projector its features must come from."""
        ...

    @property
    def feature_width(self) -> int:
        """The number of elements per position."""
        ...

    def feed(self, features: Sequence[Features]) -> None:
        """Store features that start or directly continue a session's. Any others are ignored."""
        ...

    def take_evicted(self) -> frozenset[str]:
        """Return the sessions whose features were evicted since the last call."""
        ...
