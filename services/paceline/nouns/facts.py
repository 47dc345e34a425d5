"""What is told of answers, rounds, drafters' runs and steps to whoever wants to know: spans, metrics, audits.

An observer is a function of a fact. It is called on an event loop, between rounds: it must neither block nor raise.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from paceline.nouns.errors import InvalidRequest, Leaving, NotFound, Overloaded, StaleLease
from paceline.nouns.messages import NO_TRACE, StepReport, Trace
from paceline.nouns.often import noun
from paceline.nouns.params import SamplingParams
from paceline.nouns.requests import NO_WAITS, Committed, Completed, Request, ToolCall, Waits


@dataclass(slots=True)
class AnswerFact:
    """One request: filled in as it gets on, told once it is over."""

    model: str = ""  # empty until one was found for it
    admitted_s: float | None = None  # how long it waited for its place; None if it never had one
    prompt_tokens: int = 0
    lasted_s: float = 0.0
    outcome: Completed | BaseException | None = None
    request: Request = field(default_factory=Request)
    trace: Trace = NO_TRACE  # of its span
    # Once it has a session:
    session_id: str = ""
    prompt: tuple[int, ...] = ()
    sampling: SamplingParams | None = None
    calls: tuple[ToolCall, ...] = ()
    drifted: bool = False  # it had drafts of a drafter that a guardrail had fired on

    @property
    def failed(self) -> bool:
        """Whether it ended with an error other than a refusal, or than having to go on elsewhere."""
        theirs = InvalidRequest | NotFound | Overloaded | StaleLease | Leaving
        return isinstance(self.outcome, Exception) and not isinstance(self.outcome, theirs)


@dataclass(frozen=True, slots=True)
class Pairing:
    """Who a round was with, when it began."""

    model: str = ""
    fingerprint: str = ""
    numerics_class: str = ""
    verifier_incarnation: str = ""
    drafter: str = ""
    draft_model: str = ""
    draft_fingerprint: str = ""
    draft_incarnation: str = ""


UNPAIRED = Pairing()


@noun(frozen=True, slots=True)
class RoundFact:
    """One round of a session, once it is over."""

    session_id: str
    trace: Trace  # of the round's own span, to which the workers' belong
    round_id: int
    committed: Committed | None  # None: it had no verdict
    lasted_s: float = 0.0
    missed_draft: bool = False
    waits: Waits = NO_WAITS
    draft_worker: str = ""
    verifier: str = ""
    chosen_for: int = 0  # tokens of the session that it had probably computed; 0: it was the least busy
    since_s: float = 0.0  # since the round before it was committed or, for an answer's first one, the request arrived
    pairing: Pairing = UNPAIRED


@dataclass(frozen=True, slots=True)
class DraftPart:
    """One session's part in a drafter's run."""

    trace: Trace  # of the round
    session_id: str
    round_id: int
    asked: int  # K
    drafted: int


@dataclass(frozen=True, slots=True)
class DraftRun:
    """One run of a drafter and the sessions in it."""

    drafter: str
    model_id: str  # the proposer
    start_ns: int  # Unix time
    end_ns: int
    parts: tuple[DraftPart, ...]
    error: str = ""  # why the run failed, if it did


@dataclass(frozen=True, slots=True)
class StepPart:
    """One round's part in one step. A round that is catching up rides in several steps; the last one has ``tokens``."""

    trace: Trace  # of the round
    session_id: str
    request_id: str
    tenant: str
    round_id: int
    rows: int  # rows of the step that were this round's
    verify_len: int = 0
    accepted: int = 0
    tokens: tuple[int, ...] = ()  # committed
    reused: int = 0  # tokens of the session that were in the KV state when it was opened


@dataclass(frozen=True, slots=True)
class StepRun:
    """One step and the rounds in it."""

    step: StepReport
    model_id: str
    start_ns: int  # Unix time
    end_ns: int
    parts: tuple[StepPart, ...]
    error: str = ""  # why the step failed, if it did
