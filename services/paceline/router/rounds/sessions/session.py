"""The router's state for one sequence: its specification, phase, leases and current round."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum

from paceline.common.types.cache_salt import cache_scope
from paceline.common.types.capabilities import IMAGES, required_options
from paceline.common.types.deadline import Deadline
from paceline.common.types.facts import UNPAIRED, Pairing
from paceline.common.types.images import ImageSpan, OmittedImage, PromptImage, with_image_digests
from paceline.common.types.messages import NO_TRACE, Fence, PrefixDigest, RoundStats, Trace, Verdict, round_trace
from paceline.common.types.moving_average import Ema
from paceline.common.types.params import SamplingParams, SpeculationMode, SpeculationParams
from paceline.common.types.workers import DrafterInfo, Side, VerifierInfo
from paceline.router.placement.affinity import prefix_hashes
from paceline.router.placement.ticket import Ticket
from paceline.router.rounds.sessions.attempts import Attempts
from paceline.router.rounds.sessions.draft_slot import DraftSlot
from paceline.router.rounds.sessions.lease import Lease
from paceline.router.rounds.sessions.round_progress import GrantedCredit, QueueTime, RoundTimes
from paceline.speculation.head import HeadAcceptance
from paceline.speculation.prediction import PredictionWatch
from paceline.speculation.request_pricing import DrafterStats, RequestPricing
from paceline.speculation.steering import LOOKUP_MODELS

# A retry must outrank the leases of earlier calls, or a verifier would take its open for a duplicate of theirs.
EPOCHS_PER_CALL = 2**20


class Phase(StrEnum):
    OPENING = "opening"  # not open on any verifier
    PAUSED = "paused"  # backpressure: the client has too much unread output
    DRAFTING = "drafting"  # waiting for drafts, until the draft deadline
    READY = "ready"  # waiting for its batch to be dispatched
    VERIFYING = "verifying"  # stays so from round to round while the verifier decodes on credit
    DONE = "done"


_ROUND_START = frozenset({Phase.DRAFTING, Phase.READY, Phase.PAUSED})
TRANSITIONS: Mapping[Phase, frozenset[Phase]] = {  # a session can end, or lose its verifier, in any phase
    Phase.OPENING: _ROUND_START | {Phase.OPENING, Phase.DONE},
    Phase.PAUSED: _ROUND_START | {Phase.OPENING, Phase.DONE},
    Phase.DRAFTING: frozenset({Phase.READY, Phase.OPENING, Phase.DONE}),
    Phase.READY: frozenset({Phase.VERIFYING, Phase.OPENING, Phase.DONE}),
    Phase.VERIFYING: _ROUND_START | {Phase.OPENING, Phase.DONE},
    Phase.DONE: frozenset(),
}


@dataclass(frozen=True, slots=True)
class SessionSpec:
    """The inputs that determine a session's output, and its speculation settings. Times use the caller's clock."""

    session_id: str
    prompt: tuple[int, ...]
    sampling: SamplingParams
    speculation: SpeculationParams
    drafter: str = ""  # empty selects the draft worker's default
    committed: tuple[int, ...] = ()  # on resume: the output so far
    lease_epoch: int = 0  # on resume: the last known epoch
    numerics_class: str = ""  # on resume: the class that produced the output
    request_id: str = ""
    tenant: str = ""
    choice: int = 0
    deadline: float = float("inf")
    progress_timeout_s: float = float("inf")
    trace: Trace = NO_TRACE  # context of the request's span
    arrived_at: float | None = None  # None means the time of submission
    cached_tokens: Mapping[str, int] = field(default_factory=dict)  # by verifier, as reported by other routers
    domain: str = ""
    prediction: tuple[int, ...] = ()  # the output that the client expects
    rewritten_prompt: tuple[int, ...] = ()  # see SessionOpen
    cache_salt: str = ""  # see ``digest_cache_salt``
    history_owner: str = ""  # see ``Request``
    retry_number: int = 0  # earlier calls that may have opened this session, at epochs that the client never saw
    images: tuple[PromptImage, ...] = ()  # in the order of the prompt
    omitted_images: tuple[OmittedImage, ...] = ()
    model_digest: str = ""  # of the model that began the response, on a resume or after another choice
    joins_output: bool = False  # another choice has output, so it waits for capacity instead of being refused

    @property
    def image_spans(self) -> tuple[ImageSpan, ...]:
        return tuple([image.span for image in self.images])

    @property
    def cache_prompt(self) -> tuple[int, ...]:
        """What identifies the prompt in a prefix cache."""
        return tuple(with_image_digests(self.prompt, self.image_spans))

    @property
    def cache_scope(self) -> str:
        return cache_scope(self.tenant, self.cache_salt)


class Session:
    """One sequence being generated. Times are seconds on the caller's clock.

    Invariant: ``tokens`` is the prompt plus every committed token.
    """

    def __init__(
        self,
        spec: SessionSpec,
        model: VerifierInfo,
        now: float,
        initial_router_us: float = 0.0,
        ticket: Ticket | None = None,
    ) -> None:
        self.spec = spec
        self.session_id = spec.session_id
        self.is_auto = spec.speculation.mode is SpeculationMode.AUTO
        self.max_seq_len = len(spec.prompt) + spec.sampling.max_tokens
        self.required_options = required_options(spec.sampling)
        if spec.images:
            self.required_options[IMAGES] = len(spec.images)
        self.model = model  # from its current verifier, or from a candidate before placement
        self.numerics_class = spec.numerics_class  # pinned by the first verifier; empty until then
        self.model_digest = spec.model_digest  # likewise
        self.tokens = [*spec.prompt, *spec.committed]
        self._digest = PrefixDigest(spec.prompt)
        self.prefix_hashes = prefix_hashes(spec.cache_scope, spec.cache_prompt)
        self.stats = RoundStats()
        self.phase = Phase.OPENING
        self.started = False
        self.backpressured = False
        # Leases and placement.
        self.epoch = max(spec.lease_epoch, spec.retry_number * EPOCHS_PER_CALL)
        self.verifier: Lease | None = None
        self.draft: Lease | None = None
        self.draining_lease: Lease | None = None  # retained until another verifier has opened the session
        self.rounds_on_verifier = 0  # committed under the current lease
        self.attempts = Attempts()
        self.ticket = ticket  # only if latency targets apply to it
        # The current round.
        self.round_id = 0
        self.trace = NO_TRACE
        self.times = RoundTimes(now if spec.arrived_at is None else spec.arrived_at, now, initial_router_us)
        self.queue_time = QueueTime(now)
        self.credit = GrantedCredit()
        self.on_credit = False  # the verifier began it without a task
        self.pairing = UNPAIRED
        self._pairing_epochs = (0, 0)  # of the verifier and draft leases that ``pairing`` describes
        # Speculation.
        self.slot = DraftSlot()
        self.remote_drafter: str | None = None
        self.only_looks_up = False  # that drafter has no model, and the request no prediction
        self.pricing: RequestPricing | None = None  # set once it has a drafter
        self.max_head_drafts = 0
        self.max_lookup_drafts = 0  # that its verifier may add to the head's
        self.head: HeadAcceptance | None = None  # set while the head may draft
        self.prediction_watch = PredictionWatch(spec.prediction) if spec.prediction else None

    @property
    def output_len(self) -> int:
        return len(self.tokens) - len(self.spec.prompt)

    @property
    def has_begun(self) -> bool:
        """Whether refusing it would waste its response. A ticket knows more: the other choices, and the receipts."""
        if self.started or self.spec.joins_output:
            return True
        return self.spec.lease_epoch > 0 if self.ticket is None else self.ticket.has_begun

    def may_run_on(self, verifier: VerifierInfo) -> bool:
        """Whether the verifier has the model that began the response, and reads the prompt as it was written."""
        if self.model_digest and verifier.model_digest != self.model_digest:
            return False
        if self.numerics_class:  # it has run before; without a digest, only the class identifies the weights
            return bool(self.model_digest) or verifier.numerics_class == self.numerics_class
        has_same_codec = verifier.codec_fingerprint == self.model.codec_fingerprint
        return has_same_codec or verifier.model_digest == self.model.model_digest

    @property
    def deadline(self) -> Deadline:
        return Deadline(self.spec.deadline, self.spec.progress_timeout_s)

    @property
    def digest(self) -> bytes:
        return self._digest.catch_up(self.tokens, len(self.tokens))

    def enter(self, phase: Phase) -> None:
        assert phase in TRANSITIONS[self.phase], (self.phase, phase)
        self.phase = phase

    def set_backpressure(self, backpressured: bool) -> None:
        self.backpressured = backpressured

    # Leases -------------------------------------------------------------------------------------------------------

    def lease(self, side: Side) -> Lease | None:
        return self.verifier if side is Side.VERIFIER else self.draft

    def begin_lease(self, side: Side, address: str, *, prefill_deferred: bool) -> Lease:
        self.epoch += 1
        lease = Lease(address, self.epoch, len(self.tokens), prefill_deferred=prefill_deferred)
        if side is Side.VERIFIER:
            self.verifier = lease
        else:
            self.draft = lease
        return lease

    def end_lease(self, side: Side) -> None:
        if side is Side.VERIFIER:
            self.verifier = None
        else:
            self.draft = None
            self.slot.end_lease()

    def start_on(self, verifier: VerifierInfo) -> None:
        self.model = verifier
        self.numerics_class = verifier.numerics_class
        self.model_digest = verifier.model_digest
        self.started = True
        self.rounds_on_verifier = 0
        self.slot.follow(None)

    def begin_migration(self, draining_lease: Lease) -> None:
        self.enter(Phase.OPENING)
        self.draining_lease = draining_lease

    def end_migration(self) -> Lease | None:
        """Return the lease on the draining verifier, if there was a migration."""
        lease = self.draining_lease
        self.draining_lease = None
        return lease

    def return_to(self, draining_lease: Lease) -> None:
        self.verifier = draining_lease

    # Sources of drafts --------------------------------------------------------------------------------------------

    def request_drafter(self, name: str | None) -> None:
        self.remote_drafter = name

    def use_drafter(self, drafter: DrafterInfo, stats: DrafterStats) -> None:
        """The pricing survives a move to another worker with the same drafter."""
        self.only_looks_up = drafter.model_id in LOOKUP_MODELS and not self.spec.prediction
        if self.pricing is None or self.pricing.stats is not stats:
            self.pricing = RequestPricing(stats)

    def limit_head(self, max_drafts: int, max_lookup_drafts: int, shared_acceptance: Ema) -> None:
        self.head = HeadAcceptance(shared_acceptance) if max_drafts else None
        self.max_head_drafts = max_drafts
        self.max_lookup_drafts = max_lookup_drafts
        self.credit.renew_at_once()  # the limit travels with the credit

    # Rounds -------------------------------------------------------------------------------------------------------

    def begin_round(self, now: float, *, traced: bool) -> None:
        self.round_id += 1
        self.on_credit = False
        self.trace = round_trace(self.spec.trace, self.round_id) if traced else self.spec.trace
        self.times.begin(now)
        self.slot.begin_round()

    def continue_on_credit(self, traced: bool) -> None:
        self.round_id += 1
        if traced:
            self.trace = round_trace(self.spec.trace, self.round_id)
        if not self.on_credit:
            self.on_credit = True
            self.slot.begin_round()

    def commit(self, verdict: Verdict, num_drafted: int) -> int:
        """Return the index of the verdict's first token in the output."""
        index = len(self.tokens) - len(self.spec.prompt)
        self.tokens += verdict.tokens
        self.stats.add(verdict, num_drafted, self.slot.is_missed)
        self.rounds_on_verifier += 1
        if not self.on_credit:  # every placement is followed by a task
            self.attempts.on_commit()
        return index

    def record_pairing(self, verifier: Lease, draft: Lease | None) -> None:
        """Record the workers to which the round is attributed. The draft worker may be gone by its end."""
        if draft is not None and not draft.incarnation:
            draft = None
        epochs = verifier.epoch, 0 if draft is None else draft.epoch
        if epochs != self._pairing_epochs:
            values = [self.model.model_id, self.model.fingerprint, self.numerics_class, verifier.incarnation]
            if draft is not None and draft.drafter is not None:
                values += draft.drafter.name, draft.drafter.model_id, draft.drafter.fingerprint, draft.incarnation
            self.pairing = Pairing(*values)
            if (head := self.model.head) is not None:
                self.pairing = replace(self.pairing, head_model=head.model_id, head_fingerprint=head.fingerprint)
            self._pairing_epochs = epochs

    def expects(self, fence: Fence, lease: Lease) -> bool:
        """Whether a result belongs to the round that is being verified."""
        return (
            fence.round_id == self.round_id
            and fence.base_len == len(self.tokens)
            and fence.lease_epoch == lease.epoch
            and fence.incarnation == lease.incarnation
            and (not fence.prefix_digest or fence.prefix_digest == self.digest)
        )

    def fence(self, lease: Lease) -> Fence:
        """Return the current round's fence for the worker that holds ``lease``."""
        return Fence(self.session_id, lease.incarnation, lease.epoch, self.round_id, len(self.tokens), self.digest)
