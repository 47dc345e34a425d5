"""The interface of engines that schedule their own steps and own their KV cache, such as vLLM.

``interface.Engine`` is told which rows to compute and returns a sample for each. A round engine is given all pending
rounds. It decides which of them run, chunks prefills, preempts and rolls back by itself, and returns only the accepted
drafts and one more token. A request is opened by its first round and lives until a batch closes it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from paceline.engine.interface import EngineInfo, Scores
from paceline.sampling.logits_processors import LogitsProcessor
from paceline.speculation.draft_buffer import Chain, DraftBuffer
from paceline.speculation.draft_scheduler import DraftOffer
from paceline.speculation.padding import select_widths
from paceline.types.messages import SessionOpen

NO_SCORES = Scores()


class EngineFailed(Exception):
    """The engine is no longer usable, and the process should be replaced."""


class Round(NamedTuple):
    """A pending round. It is repeated in every batch until it has produced tokens or an error.

    It carries the session's whole state, so an engine may forget a request between rounds and recompute it.
    """

    request_id: int  # unique to one lease of a session
    opening: SessionOpen
    tokens: Sequence[int]  # the prompt and the committed output; unchanged while the step runs
    drafts: Sequence[int]
    logits_processor: LogitsProcessor | None = None  # reflects ``tokens``
    confidence: Sequence[float] = ()  # of the drafts, if they may be trimmed
    continues: bool = False  # another round is expected to follow at once, so the engine may begin it
    buffer: DraftBuffer | None = None  # has the drafts for that round; newer trees arrive while the step runs
    max_head_drafts: int = 0  # of the engine's own speculator; verified if there are no other drafts and no masks
    on_credit: bool = False  # no task began it, so a chain that the engine took from the buffer may replace ``drafts``


# Returns each decode's rows of drafts and fillers. If there are widths, all get the same one of them.
SelectDrafts = Callable[[Sequence[DraftOffer], Sequence[int]], Sequence[int]]


@dataclass(frozen=True, slots=True)
class RoundBatch:
    step_id: int
    rounds: Sequence[Round]
    closed: Sequence[int] = ()  # request ids to forget before the step; unknown ones are ignored
    select: SelectDrafts = select_widths  # called by the engine, which alone knows what each step contains


class StepFeatures(NamedTuple):
    """The context features of one request's rows in a step, including those of rejected drafts."""

    start: int  # position of the first row
    rows: Mapping[str, memoryview]  # bytes by projector fingerprint


class RoundResult(NamedTuple):
    """What a step did for one round."""

    round_index: int  # in the batch
    num_rows: int = 0  # tokens computed, including drafts but not fillers
    num_drafts: int = 0  # leading drafts that were verified
    # The accepted drafts and the target's next sample, which is NO_TOKEN if every token is masked. Empty while the
    # prefill continues.
    tokens: Sequence[int] = ()
    num_cached_tokens: int | None = None  # prefix cache hits, if this step admitted the request
    scores: Scores = NO_SCORES
    error: Exception | None = None  # the engine has forgotten the request
    features: StepFeatures | None = None  # if the engine has projectors
    from_head: bool = False  # the drafts were those of the engine's own speculator
    chain: Chain | None = None  # the drafts, if the engine took them from the buffer


@dataclass(frozen=True, slots=True)
class BatchResult:
    results: Sequence[RoundResult]  # rounds that did not run are absent
    duration_s: float
    num_blocked: int = 0  # rounds that did not run for lack of KV space or request slots
    num_used_kv_tokens: int = 0
    num_preemptions: int = 0  # since the engine started
    num_recomputed_tokens: int = 0  # likewise, because of preemption
    num_decode_rows: int = 0  # that really ran, including fillers; 0 if the step had a prefill
    tree_lead_s: float = 0.0  # how long before the end of this step the next one took its trees


class RoundEngine(Protocol):
    """``step`` blocks, and runs on the thread that loaded the engine."""

    @property
    def info(self) -> EngineInfo: ...

    @property
    def max_draft_tokens(self) -> int: ...

    def step(self, batch: RoundBatch) -> BatchResult:
        """Return one step's results. The next may be running by then. Raises EngineFailed."""

    def check(self) -> None:
        """Raise EngineFailed if the engine cannot continue. It may be called from any thread."""

    def cost_curve(self) -> tuple[tuple[int, float], ...]:
        """Return measured (rows, seconds per step) pairs, by ascending rows."""

    def close(self) -> None:
        """Stop the engine's worker processes, after the last step."""
