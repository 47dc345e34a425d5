"""The drafter interface: propose up to K tokens for each session in a batch.

A drafter's state is advisory: losing it costs time but never changes the output. Its methods are called from one thread
at a time and may block.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from itertools import groupby
from operator import attrgetter
from typing import TYPE_CHECKING, NamedTuple, Protocol, runtime_checkable

from paceline.common.types.cache_salt import cache_scope
from paceline.common.types.draft_tree import DraftTree, Paths, pack_fractions
from paceline.common.types.images import ImageSpan
from paceline.common.types.messages import (
    NO_PROPOSER,
    PrefixDigest,
    Proposal,
    Proposer,
    SessionOpen,
    SparseDistribution,
)
from paceline.common.types.params import SamplingParams
from paceline.common.types.static_frozen import static_frozen_dataclass
from paceline.speculation.requests import DraftRequest as DraftRequest  # noqa: PLC0414
from paceline.speculation.requests import Guess as Guess  # noqa: PLC0414
from paceline.speculation.tree_timing import TreeSchedule

if TYPE_CHECKING:  # lookup-only workers do not load torch
    from paceline.engine.sampling.logits_processors import GrammarState


@dataclass(frozen=True, slots=True)
class CompiledGrammar:
    """The state of a session's grammar after its first ``num_tokens`` tokens, which another thread computes."""

    state: Future[GrammarState]
    num_tokens: int


@dataclass(slots=True, eq=False)
class DraftSession:
    """A draft worker's advisory copy of the tokens that the target has committed.

    ``tokens`` is append-only, so a drafter may read ``tokens[:base_len]`` while another thread appends. Invariants: 0 <
    prompt_len <= len(tokens), and ``digest`` covers a prefix of ``tokens``.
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
    history_owner: str = ""  # see SessionOpen
    tokenizer: str = ""  # fingerprint of the target's tokenizer
    prediction: tuple[int, ...] = ()  # the output that the client expects
    rewritten_prompt: tuple[int, ...] = ()  # see SessionOpen
    defer_prefill: bool = False  # see SessionOpen
    grammar: CompiledGrammar | None = None  # until the drafter takes it; without one, the drafter compiles its own
    cache_salt: str = ""  # see ``digest_cache_salt``
    images: tuple[ImageSpan, ...] = ()
    last_active_s: float = 0.0  # when it was opened, or had its last task or followed commit

    @property
    def cache_scope(self) -> str:
        return cache_scope(self.tenant, self.cache_salt)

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
            cache_salt=opening.cache_salt,
            continuations=opening.continuations,
            history_owner=opening.history_owner,
            tokenizer=opening.tokenizer_fingerprint,
            prediction=opening.prediction,
            rewritten_prompt=opening.rewritten_prompt,
            defer_prefill=opening.defer_prefill,
            images=opening.images,
        )


@dataclass(slots=True, eq=False)
class AheadRequest:
    """A standing request for a tree of drafts at the end of a session's text."""

    limits: DraftRequest  # of each round, with its prices
    round_id: int  # of the task that set them
    max_branches: int
    schedule: TreeSchedule  # may be replaced while the drafter runs in another thread
    expires_s: float = math.inf  # unless it is renewed

    def row_costs(self) -> bytes:
        """Return its prices as a tree carries them."""
        prices = self.limits.prices
        return pack_fractions(map(prices.cost, prices.rows_s))


@static_frozen_dataclass(frozen=True, slots=True)
class DraftedRow:
    """One proposer's paths for a request, which become a row of ``Trees``. The defaults are a tree without paths."""

    request: AheadRequest
    position: int  # this and the next: see DraftTree
    row_costs: bytes
    proposer: Proposer = NO_PROPOSER
    max_draft_tokens: int = 0  # this and the rest: see Paths
    tokens: bytes = b""
    confidences: bytes = b""

    @classmethod
    def of(cls, request: AheadRequest, position: int, row_costs: bytes, paths: Paths) -> DraftedRow:
        proposer = Proposer(paths.drafter, paths.proposer_model_id)
        return cls(request, position, row_costs, proposer, paths.max_draft_tokens, paths.tokens, paths.confidences)


@dataclass(frozen=True, slots=True)
class DraftedTrees:
    """Trees in the form in which they are sent, which the worker takes without building a ``DraftTree`` for each."""

    rows: Sequence[DraftedRow]
    draft_step_us: int = 0
    taken_s: float | None = None  # when the drafter stopped extending them

    @classmethod
    def of(cls, trees: Iterable[tuple[AheadRequest, DraftTree]]) -> DraftedTrees:
        if isinstance(trees, DraftedTrees):
            return trees
        rows: list[DraftedRow] = []
        draft_step_us = 0
        for request, tree in trees:
            draft_step_us = max(draft_step_us, tree.draft_step_us)
            with_paths = [DraftedRow.of(request, tree.position, tree.row_costs, paths) for paths in tree.proposers]
            rows += with_paths or [DraftedRow(request, tree.position, tree.row_costs)]
        return cls(rows, draft_step_us)

    def __iter__(self) -> Iterator[tuple[AheadRequest, DraftTree]]:
        for (request, position, row_costs), rows in groupby(self.rows, attrgetter("request", "position", "row_costs")):
            proposers = tuple(
                Paths(*row.proposer, row.max_draft_tokens, row.tokens, row.confidences) for row in rows if row.tokens
            )
            yield request, DraftTree(position, proposers, row_costs, self.draft_step_us)


class AheadResult(NamedTuple):
    trees: Iterable[tuple[AheadRequest, DraftTree]] = ()  # that are due
    num_nodes: int = 0  # this and the next two: see DraftRun
    num_branches: int = 0
    needed_s: float = 0.0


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
    proposal: Proposal
    match_len: int  # that it is based on, or 0
    grades: bytes = b""  # for each token, an index into ``lookups.ranking.GRADE_PRIORS``
    origin: str = ""  # guesses of one origin share a record of their acceptance


class LookupDrafter(Drafter, Protocol):
    """A nearly free drafter that copies earlier text instead of running a model."""

    def look_up(self, requests: Sequence[DraftRequest]) -> list[Lookup]:
        """Like ``propose``, but return the match lengths and grades instead of confidences."""
        ...


@runtime_checkable
class AheadDrafter(Protocol):
    """A drafter that keeps extending a tree of drafts for each session while the verifier decodes on.

    ``propose``, ``open`` and ``close`` cancel such work for their sessions. For any other drafter that needs no
    features, the worker serves standing requests through ``propose``.
    """

    @property
    def drafts_ahead(self) -> bool:
        """Whether its model and engine support it."""
        ...

    @property
    def ahead_pending(self) -> bool:
        """Whether ``draft_ahead`` has work left even if no more tokens are committed."""
        ...

    def draft_ahead(
        self, requests: Sequence[AheadRequest], clock: Callable[[], float], interrupted: Callable[[], bool]
    ) -> AheadResult:
        """Serve all standing requests until a tree is due, none can grow, or ``interrupted`` between steps."""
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
