"""Records of requests, rounds, drafter runs and steps, from which spans, metrics and audit entries are built.

Observers receive them on the event loop between rounds, so they must neither block nor raise.
"""

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any

from paceline.common.types.errors import InvalidRequest, Leaving, NotFound, Overloaded, StaleLease
from paceline.common.types.images import PromptImage
from paceline.common.types.messages import NO_TRACE, StepReport, Timing, Trace
from paceline.common.types.params import SamplingParams
from paceline.common.types.requests import NO_WAITS, Committed, Completed, Request, Waits
from paceline.common.types.static_frozen import static_frozen_dataclass


@dataclass(slots=True)
class RequestFact:
    """One request, filled in as it progresses and reported when it ends."""

    model: str = ""  # empty until the model is resolved
    queue_s: float | None = None  # waiting for a budget, a slot and a verifier; None if it never reached the queue
    prompt_tokens: int = 0
    lasted_s: float = 0.0
    outcome: Completed | BaseException | None = None
    request: Request = field(default_factory=Request)
    trace: Trace = NO_TRACE  # the request's span
    # Once it has a session:
    session_id: str = ""
    prompt: tuple[int, ...] = ()
    images: tuple[PromptImage, ...] = ()
    sampling: SamplingParams | None = None
    delivered_tokens: int = 0  # output tokens handed to the frontend
    pays_for_prompt: bool = False  # it was the first of its prompt's choices to have a token
    buffered: bool = False  # the client gets no output until the whole request is complete
    waived: bool = False  # it was buffered, and the client got an error instead
    prompt_cache: dict[str, Any] | None = None  # shared by a prompt's choices, for what observers derive from it
    drifted: bool = False  # used a drafter on which a guardrail had fired

    @property
    def failed(self) -> bool:
        """Whether it ended in a server-side failure, as opposed to a rejection or a handover."""
        not_failures = InvalidRequest | NotFound | Overloaded | StaleLease | Leaving
        return isinstance(self.outcome, Exception) and not isinstance(self.outcome, not_failures)


@dataclass(frozen=True, slots=True)
class Pairing:
    """The verifier and drafter assigned to a round when it began."""

    model: str = ""
    fingerprint: str = ""
    numerics_class: str = ""
    verifier_incarnation: str = ""
    drafter: str = ""
    draft_model: str = ""
    draft_fingerprint: str = ""
    draft_incarnation: str = ""
    head_model: str = ""
    head_fingerprint: str = ""


UNPAIRED = Pairing()


class AheadOutcome(StrEnum):
    """Whether a round that was drafted ahead found drafts in its tree."""

    HIT = "hit"
    MISS = "miss"  # no path continued the text with drafts that were worth verifying
    ABSENT = "absent"  # no recent tree had arrived, because the draft worker was busy or late


@static_frozen_dataclass(frozen=True, slots=True)
class LateDraftScore:
    """Acceptance of a path that was drafted ahead, found by comparing it with the output."""

    drafter: str
    num_matching: int  # leading tokens
    is_refuted: bool  # the token after those differs


DRAINING = "the verifier is draining"  # the one reason for a failover that is no fault


@dataclass(frozen=True, slots=True)
class VerifierChange:
    """How a session came to a verifier, or lost it."""

    failover: str = ""  # why it left the previous one; empty if there was none
    timing: Timing = field(default_factory=Timing)  # of its first round
    left_verifier: str = ""  # the address of the previous one


@dataclass(slots=True)
class RoundFact:
    """One round of a session, once it is over. Observers share it, so they must not change it.

    The round loop assigns the optional fields, because passing them as keywords builds a dictionary in every round.
    """

    session_id: str
    trace: Trace  # the round's span, parent of the workers' spans
    round_id: int
    committed: Committed | None  # None: it had no verdict
    lasted_s: float = 0.0
    missed_draft: bool = False
    waits: Waits = NO_WAITS
    draft_worker: str = ""
    verifier: str = ""
    expected_cached_tokens: int = 0  # on the chosen verifier; 0 if it was chosen as least loaded
    since_s: float = 0.0  # since the previous commit or, in the first round, since the request arrived
    pairing: Pairing = UNPAIRED
    ahead: AheadOutcome | None = None  # None unless the session is drafted ahead
    hidden_draft_us: int = 0  # estimated draft time that a hit saved
    late_score: LateDraftScore | None = None
    is_crowded: bool = False  # the batch was so large that even good drafts may not have paid
    placement: VerifierChange | None = None  # set in the first round on a verifier, and in one that was lost with it


@dataclass(frozen=True, slots=True)
class DraftPart:
    """One session's part in a drafter's run."""

    trace: Trace  # the round's span
    session_id: str
    round_id: int
    asked: int  # draft tokens requested (K)
    drafted: int


@dataclass(frozen=True, slots=True)
class DraftRun:
    drafter: str
    model_id: str  # the proposer
    start_ns: int  # Unix time
    end_ns: int
    parts: tuple[DraftPart, ...]
    error: str = ""  # why the run failed, if it did
    ahead: bool = False  # it extended trees, and has no parts
    num_nodes: int = 0  # that it added to them
    num_branches: int = 0  # that it began
    needed_s: float = 0.0  # the part of its time that drafting on request would have taken


@static_frozen_dataclass(frozen=True, slots=True)
class StepPart:
    """One round's share of a step. A round that needs prefill spans several steps; only the last has a verdict."""

    trace: Trace  # the round's span
    session_id: str
    request_id: str
    tenant: str
    round_id: int
    rows: int  # rows of the step that were this round's
    verify_len: int = 0
    accepted: int = 0
    reused: int = 0  # tokens already in the KV cache when the session was opened


@dataclass(frozen=True, slots=True)
class StepRun:
    step: StepReport
    model_id: str
    start_ns: int  # Unix time
    end_ns: int
    parts: tuple[StepPart, ...]  # of the rounds that have a trace context
    error: str = ""  # why the step failed, if it did
