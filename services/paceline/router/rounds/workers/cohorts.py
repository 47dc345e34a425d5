"""Batching for one verifier: which sessions are verified together, and when each batch is dispatched.

Sessions that decode on credit are batched by the verifier. While waiting for drafts pays for the batch as a whole, the
verifier is *in lockstep*: credit is recalled, and the router batches every round as follows.

With draft time d and verify time v(N), one cohort alternates drafting and verifying, so a cycle takes d + v(N). With
two cohorts, one is verified while the other drafts, and a cycle takes max(2·v(N/2), 2·d, d + v(N/2)): each worker
serves both cohorts in turn, and d is assumed independent of N. Two cohorts win when verify time grows with the tokens
and drafting takes about as long. One wins when drafts are nearly free (n-gram) or verify time is flat. With default
settings a second cohort gains nothing in the ablation, so it is a setting for traffic that must wait for its drafts.

A batch is dispatched when all its members are ready, or at the draft deadline; late members join the next batch. The
first round of a verifier lease is a prefill, so it is dispatched separately and delays no cohort. The session joins
the smaller cohort in its second round.

A batch that waits for a draft model's prefill has later deadlines, and holds back new prefills (``drafts.prefill``).
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

from paceline.common.types.moving_average import Ema
from paceline.speculation.cost import CostCurve
from paceline.speculation.step_costs import StepCosts

STAGGER_STEPS = 0.5  # minimum gap between the two cohorts' batches; closer ones would merge into one step
REGROUP_STEPS = 2.0  # verify steps that a round waits for its cohort's last batch, which may be queued behind a prefill
DEADLINE_STEPS = 3.0  # verify steps that a round waits for drafts; later drafts would rarely pay off
DEADLINE_SLACK_S = 0.05  # added for scheduling delays, which do not shrink with the model
CROWDED_DRAFT_TOKENS, CROWDED_SLOWDOWN = 3, 1.5  # a batch is crowded if drafts of this length slow its step so much


@dataclass(slots=True)
class _Cohort:
    """Sessions by the phase of their round. Each is in exactly one of the three collections."""

    drafting: dict[str, float] = field(default_factory=dict)  # session -> its draft deadline
    ready: dict[str, float] = field(default_factory=dict)  # session -> time it became ready
    verifying: set[str] = field(default_factory=set)
    gathering_since: float | None = None  # when the first member of the next batch began its round
    dispatched_at: float = float("-inf")
    prefill_wait_s: float = 0.0  # extends the draft deadlines of the next batch

    @property
    def size(self) -> int:
        return len(self.drafting) + len(self.ready) + len(self.verifying)

    def add(self, session_id: str, now: float, draft_deadline: float | None) -> None:
        if self.gathering_since is None:
            self.gathering_since = now
        if draft_deadline is None:
            self.ready[session_id] = now
        else:
            self.drafting[session_id] = draft_deadline

    def wait_for_prefill(self, wait_s: float) -> None:
        self.prefill_wait_s = max(self.prefill_wait_s, wait_s)

    def dispatch(self, now: float) -> list[str]:
        batch = list(self.ready)
        self.verifying.update(batch)
        self.ready.clear()
        self.dispatched_at = now
        if self.drafting:
            self.gathering_since = now
        else:
            self.gathering_since = None
            self.prefill_wait_s = 0.0
        return batch

    def discard(self, session_id: str) -> None:
        self.drafting.pop(session_id, None)
        self.ready.pop(session_id, None)
        self.verifying.discard(session_id)
        if not self.drafting and not self.ready:
            self.gathering_since = None
            self.prefill_wait_s = 0.0


class Cohorts:
    """Batches the sessions of one verifier.

    Args:
        draft_deadline_s: the longest a batch waits; None derives it from measured step times.
        num_cohorts: 1 or 2.
        curve: step time as a function of rows.
        credit: the rounds that the verifier may run per task outside lockstep.
    """

    def __init__(
        self, *, draft_deadline_s: float | None, num_cohorts: int = 1, curve: CostCurve | None = None, credit: int = 1
    ) -> None:
        self.credit = credit
        self.num_cohorts = num_cohorts
        self.curve = curve or CostCurve()
        self.draft_s = Ema()  # draft request latency; batches that waited for none count as 0
        self.network_s = Ema()  # round trip to the verifier, excluding the time spent there
        self.is_crowded = False  # in the last step
        self._draft_deadline_s = draft_deadline_s
        self._rows_per_session = Ema()
        self._cohorts = (_Cohort(), _Cohort())
        self._prefills = _Cohort()
        self._on_credit = _Cohort()  # its members are always verifying
        self._holding: set[str] = set()  # the sessions that keep the verifier in lockstep
        self._recall_due = False
        self._cohort_of: dict[str, _Cohort] = {}
        # Sessions without KV pages after each of the last two steps, since one step may not admit them yet.
        self._num_waiting = 0, 0
        self._costs: StepCosts | None = None  # cached until a step ends or the membership changes

    def __len__(self) -> int:
        return len(self._cohort_of)

    @property
    def sizes(self) -> tuple[int, int]:
        return self._cohorts[0].size, self._cohorts[1].size

    # Members ----------------------------------------------------------------------------------------------------

    def begin_round(self, session_id: str, now: float, draft_deadline: float | None, *, is_prefill: bool) -> None:
        """Add a session's new round. It waits for drafts until ``draft_deadline``, or is ready now if that is None."""
        previous = self._cohort_of.get(session_id)
        if previous is not None:
            previous.discard(session_id)
        cohort = self._prefills if is_prefill else self._choose(previous)
        if cohort is not previous:
            self._cohort_of[session_id] = cohort
            self._costs = None
        cohort.add(session_id, now, draft_deadline)

    def decode_on_credit(self, session_id: str) -> None:
        self._cohort_of[session_id].discard(session_id)
        self._cohort_of[session_id] = self._on_credit
        self._on_credit.verifying.add(session_id)
        self._costs = None

    @property
    def num_on_credit(self) -> int:
        return len(self._on_credit.verifying)

    @property
    def num_decoding(self) -> int:
        return len(self._cohort_of) - self._prefills.size

    @property
    def load(self) -> int:
        """The sessions that decode or soon will, and at least 1."""
        return max(1, self.num_decoding + self._num_prefilling)

    @property
    def in_lockstep(self) -> bool:
        return bool(self._holding)

    def set_holding(self, session_id: str, holding: bool) -> None:
        """Say whether the other sessions shall wait for this one's drafts too."""
        if holding:
            self._recall_due |= self.credit > 1 and not self._holding
            self._holding.add(session_id)
        else:
            self._holding.discard(session_id)

    def end_credit(self) -> None:
        self.credit, self._recall_due, self._costs = 1, True, None

    def pop_recalls(self) -> list[str]:
        """Return the sessions that may hold credit which is no longer granted."""
        if not self._recall_due:
            return []
        self._recall_due = False
        return [session_id for session_id, cohort in self._cohort_of.items() if session_id in cohort.verifying]

    def wait_for_draft_prefill(self, session_id: str, wait_s: float) -> None:
        """Extend the deadlines of a session's whole batch, since its drafts arrive together."""
        self._cohort_of[session_id].wait_for_prefill(wait_s)

    def has_other_prefills(self, session_id: str) -> bool:
        return self._num_prefilling > (self._cohort_of.get(session_id) is self._prefills)

    @property
    def _num_prefilling(self) -> int:
        """The sessions that will soon join a batch: none while the KV cache has no room for any of them."""
        return self._prefills.size if self._prefills.size > min(self._num_waiting) else 0

    def mark_ready(self, session_id: str, now: float) -> None:
        cohort = self._cohort_of.get(session_id)
        if cohort is not None and cohort.drafting.pop(session_id, None) is not None:
            cohort.ready[session_id] = now

    def remove(self, session_id: str) -> None:
        cohort = self._cohort_of.pop(session_id, None)
        self._holding.discard(session_id)
        self._costs = None
        if cohort is not None:
            cohort.discard(session_id)

    def _choose(self, previous: _Cohort | None) -> _Cohort:
        first, second = self._cohorts
        if self.num_cohorts == 1:
            return first
        smaller, larger = (first, second) if first.size <= second.size else (second, first)
        # ``previous`` no longer counts this session: at sizes 8 and 8 it stays, at 16 and 0 it moves.
        stays = previous is smaller or (previous is larger and larger.size == smaller.size)
        return previous if stays and previous is not None else smaller

    # Batches ----------------------------------------------------------------------------------------------------

    def expired(self, now: float) -> list[str]:
        cohorts = (*self._cohorts, self._prefills)
        return [
            session_id
            for cohort in cohorts
            for session_id, deadline in cohort.drafting.items()
            if now >= deadline + cohort.prefill_wait_s
        ]

    def pop_due_batches(self, now: float) -> list[list[str]]:
        """Return the batches to dispatch now, and mark their members as verifying."""
        batches = []
        for cohort in (self._prefills, *self._cohorts):
            at = self._dispatch_time(cohort)
            if at is not None and now >= at:
                batches.append(cohort.dispatch(now))
        return batches

    def next_deadline(self) -> float | None:
        times = [
            deadline + cohort.prefill_wait_s
            for cohort in (*self._cohorts, self._prefills)
            for deadline in cohort.drafting.values()
        ]
        times += [at for cohort in (*self._cohorts, self._prefills) if (at := self._dispatch_time(cohort)) is not None]
        return min(times, default=None)

    def _dispatch_time(self, cohort: _Cohort) -> float | None:
        if not cohort.ready or cohort.gathering_since is None:
            return None
        if cohort is self._prefills:
            return cohort.gathering_since + max(
                other.prefill_wait_s if other.drafting else 0.0 for other in self._cohorts
            )
        latest = cohort.gathering_since + self.draft_deadline_s + cohort.prefill_wait_s
        if cohort.drafting:
            return latest
        if self.credit > 1 and not self._holding:
            return cohort.gathering_since
        at = max(cohort.ready.values())
        if cohort.verifying or self.num_on_credit:  # wait for the rest, to keep the cohort together
            return min(latest, at + REGROUP_STEPS * self.verify_s(cohort.size))
        other = self._cohorts[1] if cohort is self._cohorts[0] else self._cohorts[0]
        if self.num_cohorts == 2 and other.verifying:
            at = max(at, other.dispatched_at + STAGGER_STEPS * self.verify_s(other.size))
        return min(latest, at)

    # Measured times ---------------------------------------------------------------------------------------------

    def step_s(self, num_sessions: float) -> float:
        """Estimate the duration of a batch's step."""
        return self.curve.seconds(num_sessions * self._rows_per_session.get(1.0))

    def verify_s(self, num_sessions: float) -> float:
        """Estimate the time from dispatching a batch to receiving its verdicts."""
        return self.step_s(num_sessions) + self.network_s.get(0.0)

    @property
    def lockstep_s(self) -> float:
        """The time per step that lockstep adds to the wait for drafts: the round trip that credit would save."""
        return self.network_s.get(0.0) if self.credit > 1 else 0.0

    @property
    def costs(self) -> StepCosts:
        """The costs at the imminent load, which includes the sessions that are prefilling."""
        if self._costs is None:
            network_s = self.network_s.get(0.0) - self.lockstep_s
            batch_size = max(1.0, (sum(self.sizes) + self._num_prefilling) / self.num_cohorts + self.num_on_credit)
            self._costs = StepCosts(lambda rows: self.curve.seconds(rows) + network_s, batch_size)
        return self._costs

    @property
    def draft_deadline_s(self) -> float:
        if self._draft_deadline_s is not None:
            return self._draft_deadline_s
        return DEADLINE_STEPS * (self.costs.plain_step_s + self.lockstep_s) + DEADLINE_SLACK_S

    def observe_step(
        self,
        num_sessions: int,
        num_rows: int,
        duration_s: float,
        num_waiting: int = 0,
        learned_curve: Sequence[tuple[int, float]] = (),
    ) -> None:
        """Adopt the verifier's curve. Between its reports, follow only the level."""
        self._num_waiting = self._num_waiting[1], num_waiting
        self._costs = None
        if num_sessions <= 0 or num_rows <= 0:
            return
        expected_s = self.step_s(num_sessions)
        is_decode = num_rows <= 16 * num_sessions  # a prefill's rows have other costs
        if learned_curve:
            self.curve = CostCurve(learned_curve, is_current=True)
        elif is_decode or not expected_s:
            self.curve.observe(num_rows, duration_s)
        if is_decode:
            self._rows_per_session.add(num_rows / num_sessions)
        drafted_s = self.curve.seconds(num_sessions * (1 + CROWDED_DRAFT_TOKENS))
        self.is_crowded = num_sessions > 1 and drafted_s > CROWDED_SLOWDOWN * self.curve.seconds(num_sessions)
