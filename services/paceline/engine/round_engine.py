"""The interface of engines that schedule their own steps and own their KV cache, such as vLLM.

``interface.Engine`` is told which rows to compute and returns a sample for each. A round engine keeps a batch of
requests and decodes them for as long as it may. It chooses drafts, chunks prefills, preempts and rolls back by itself.

    verifier ──BatchUpdate──▶ engine     requests to add or close, how far each may run, drafts
    verifier ◀──BatchResult── engine     one step's outputs, as columns

An *output* is what one step samples for a request: the accepted drafts and one more token. These are the target's own
tokens whatever the drafts were, so it does no harm if an update arrives too late for a step.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from paceline.common.types.images import ImageSpan
from paceline.common.types.messages import NO_PROPOSER, Proposer
from paceline.common.types.params import MAX_DRAFT_TOKENS, SamplingParams
from paceline.engine.interface import EngineInfo, Scores
from paceline.speculation.draft_buffer import TreeRow
from paceline.speculation.step_shape import RowOffer

NO_SCORES = Scores()


class EngineFailed(Exception):
    """The engine is no longer usable, and the process should be replaced."""


class NewRequest(NamedTuple):
    request_id: int  # never reused
    tokens: Sequence[int]  # the prompt and the committed output
    prompt_len: int
    sampling: SamplingParams
    choice: int = 0
    tenant: str = ""
    cache_scope: str = ""
    max_draft_tokens: int = MAX_DRAFT_TOKENS
    has_fixed_k: bool = False  # its head drafts as many tokens as it may, whatever they cost
    images: Sequence[ImageSpan] = ()


class Grant(NamedTuple):
    """Lets a request run. It replaces the request's previous grant."""

    request_id: int
    max_outputs: int  # counted from the request's first
    max_head_drafts: int = 0  # of the engine's own speculator; verified if there are no other drafts
    position: int = 0  # the length of the text that ``drafts`` continue
    drafts: tuple[int, ...] = ()  # they take precedence over the request's tree
    confidence: Sequence[float] = ()  # of the drafts, if they may be trimmed
    max_lookup_drafts: int = 0  # from the request's own text, after the head's


class BatchUpdate(NamedTuple):
    """Its parts apply in this order. Unknown request ids are ignored."""

    closed: Sequence[int] = ()
    added: Sequence[NewRequest] = ()
    grants: Sequence[Grant] = ()
    trees: Sequence[tuple[int, Sequence[TreeRow]]] = ()  # with their request ids


class ChosenDrafts(NamedTuple):
    """Drafts that the engine took from a request's tree, or else from its grammar."""

    tokens: tuple[int, ...]
    confidences: bytes = b""  # a packed fraction for each
    tree_id: int = 0
    proposer: Proposer = NO_PROPOSER
    from_grammar: bool = False


class StepFeatures(NamedTuple):
    """The context features of one request's rows in a step, including those of rejected drafts."""

    start: int  # position of the first row
    rows: Mapping[str, memoryview]  # bytes by projector fingerprint


class OutputDetails(NamedTuple):
    """The parts of an output that a plain decode lacks."""

    num_rows: int = 1  # without drafts and fillers
    num_cached_tokens: int | None = None  # prefix cache hits, if this step admitted the request
    scores: Scores = NO_SCORES
    features: StepFeatures | None = None  # if the engine has projectors


@dataclass(slots=True)
class BatchResult:
    """One step. The first four fields are columns, with a row for each request that ran."""

    request_ids: list[int] = field(default_factory=list)
    # Empty while a prefill continues, which is not an output. Only NO_TOKEN if every token is masked.
    tokens: list[tuple[int, ...]] = field(default_factory=list)
    widths: list[int] = field(default_factory=list)  # rows of drafts and fillers
    head_drafts: list[int] = field(default_factory=list)  # how many of those came from the engine's own speculator
    chosen_drafts: dict[int, ChosenDrafts] = field(default_factory=dict)  # this and the next three by request id
    lookup_drafts: dict[int, int] = field(default_factory=dict)  # how many followed the head's, if one was accepted
    details: dict[int, OutputDetails] = field(default_factory=dict)
    failures: dict[int, str] = field(default_factory=dict)  # these requests run no more
    duration_s: float = 0.0
    num_blocked: int = 0  # requests that did not run for lack of KV space or request slots
    num_used_kv_tokens: int = 0
    num_preemptions: int = 0  # since the engine started
    num_recomputed_tokens: int = 0  # likewise, because of preemption
    num_decode_rows: int = 0  # that really ran, including fillers; 0 if the step had a prefill
    tree_lead_s: float = 0.0  # how long before the end of this step the next one took its trees
    prefills: list[tuple[int, int]] = field(default_factory=list)  # the ranges of prompt positions that it computed


# Returns each decode's rows of drafts and fillers, given the widths that full graphs take.
SelectDrafts = Callable[[Sequence[RowOffer], Sequence[int]], Sequence[int]]


class RoundEngine(Protocol):
    """It must be used on the thread that loaded it."""

    @property
    def info(self) -> EngineInfo: ...

    @property
    def max_draft_tokens(self) -> int: ...

    @property
    def is_idle(self) -> bool:
        """Whether a step would do nothing before the next update."""

    def update(self, update: BatchUpdate) -> None: ...

    def step(self, wait: Callable[[float], None] = ..., select: SelectDrafts | None = None) -> BatchResult:
        """Return one step's results. The next step may be running by then. Raises EngineFailed.

        Args:
            wait: Passes that many seconds, before a launch that newer trees would improve. It may call ``update``.
            select: Replaces the choice of widths by their prices.
        """

    def cost_curve(self) -> tuple[tuple[int, float], ...]:
        """Return measured (rows, seconds per step) pairs, by ascending rows."""

    def close(self) -> None:
        """Stop the engine's worker processes, after the last step."""
