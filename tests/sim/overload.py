"""A simulated cluster with latency targets and too much load, whose clients retry, resume, cancel and fall back."""

from dataclasses import dataclass, field, replace
from functools import partial

from paceline.common.types.errors import Overloaded, Unavailable
from paceline.common.types.requests import Completed, Quota, Started
from paceline.router.placement.fair_queue import FairQueue
from paceline.router.placement.start import LatencyTargets
from paceline.router.placement.ticket import Ticket, Work
from paceline.router.rounds.holding import POLL_S
from paceline.router.rounds.sessions.session import SessionSpec

from tests.sim.cluster import Cluster
from tests.sim.properties import check, check_after_settling, check_tokens
from tests.sim.scenario import Outcome, scenario_for_seed

TARGETS = LatencyTargets(ttft_s=0.03, itl_s=0.02, queue_timeout_s=0.12)
QUOTAS = {"a": Quota(), "b": Quota(weight=3), "c": Quota(max_sessions=2, max_waiting=1)}
NUM_REQUESTS = 14
MAX_DELAY_S = 2 * POLL_S + 0.01  # of a refusal, with one fallback


@dataclass(eq=False)
class Choice:
    """What the router's frontend and its client know about one choice."""

    tenant: str
    spec: SessionSpec
    siblings: list[Choice]
    num_fallbacks: int
    outcome: Outcome = field(init=False)
    ticket: Ticket | None = None  # None once it has ended
    num_retries: int = 0


class OverloadedCluster(Cluster):
    """All verifiers have the same model, so a fallback is another session on it."""

    def __init__(self, seed: int) -> None:
        scenario = scenario_for_seed(seed)
        scenario = replace(scenario, sessions=NUM_REQUESTS, verifier_max_sessions=3, slow_client_rate=0, poisoned=0)
        self._max_slots = (2, 8, 32)[seed % 3]
        self.queue = FairQueue(self._max_slots, 4, TARGETS)
        super().__init__(seed, scenario, queue=self.queue)
        self._choices: dict[str, Choice] = {}  # by session id
        self._num_requests = 0

    def run_and_check(self) -> None:
        for outcome in self.run():
            check_tokens(outcome, f"{outcome.spec.session_id}: ")
        check(self, ())
        check_after_settling(self)
        queue = self.queue
        assert (queue.num_tickets, queue.num_slots, queue.num_waiting, queue.active) == (0, 0, 0, {})
        assert not any(verifier.load.prefilling for verifier in self.rounds.workers.verifiers.values())
        holding = self.rounds._holding
        assert holding.tickets == holding.sessions == self.rounds._state.unplaced == {}

    def _connect(self, side, address) -> None:
        """With odd seeds, verifiers refuse sessions below their declared limit, as if other routers had filled them."""
        super()._connect(side, address)
        if self.seed % 2 == 0 and (verifier := self.rounds.workers.verifiers.get(address)) is not None:
            verifier.info = replace(verifier.info, max_sessions=2)

    def _done(self) -> bool:
        return self._num_requests == NUM_REQUESTS and not any(choice.ticket for choice in self._choices.values())

    def _submit(self, session_id: str) -> None:
        rng = self.world.rng
        self._num_requests += 1
        tenant = rng.choice(list(QUOTAS))
        choices: list[Choice] = []
        for index in range(rng.choice((1, 1, 1, 3))):
            spec = self._random_spec(f"{session_id}.{index}")
            choices.append(Choice(tenant, spec, choices, num_fallbacks=rng.choice((0, 0, 1))))
        for choice in choices:
            self._begin_attempt(choice)
            self._queue_for_slot(choice, has_begun=False)
        if rng.random() < 0.2:
            self.world.after(rng.uniform(0, 0.2), partial(self._cancel_all, choices))
        for _ in range(rng.choice((0, 1, 3)) if len(choices) == 1 else 0):
            self.world.after(rng.uniform(0, 0.2), partial(self._send_again, choices[0]))

    def _begin_attempt(self, choice: Choice) -> None:
        choice.outcome = self.outcomes[choice.spec.session_id] = Outcome(choice.spec, submitted_at=self.now)
        self._choices[choice.spec.session_id] = choice

    def _queue_for_slot(self, choice: Choice, *, has_begun: bool) -> None:
        work = Work(len(choice.spec.prompt), choice.spec.sampling.max_tokens)
        ticket = choice.ticket = Ticket(choice.tenant, QUOTAS[choice.tenant], work, has_begun)
        ticket.on_decision = lambda refusal: self._soon(partial(self._on_slot, choice, ticket, refusal))
        self.queue.arrive(ticket, self.now)
        self.rounds.watch_queue(self.now)
        self._flush()

    def _soon(self, action) -> None:
        self.world.after(self.world.rng.uniform(0, 0.002), action)

    def _on_slot(self, choice: Choice, ticket: Ticket, refusal=None) -> None:
        if choice.ticket is not ticket:
            return
        if refusal is not None:
            self.world.occurred.update(refused_a_slot=1)
            choice.outcome.error = refusal
            self._cancel_all(choice.siblings)
            return
        outcome = choice.outcome
        epochs = [event.lease_epoch for event in outcome.events]
        spec = replace(
            choice.spec, committed=outcome.tokens, lease_epoch=max(epochs, default=0), retry_number=choice.num_retries
        )
        ticket.num_fallbacks = choice.num_fallbacks
        self.rounds.submit(spec, self.rounds.workers.resolve(""), self.now, ticket)
        self._flush()

    def _send_again(self, choice: Choice) -> None:
        """Retry or resume. With a free slot, the call can replace the earlier one's session before that has ended."""
        earlier = choice.ticket
        if earlier is None or choice.outcome.ended:
            return
        is_resume = bool(choice.outcome.events)
        self.world.occurred.update(resumed=is_resume, retried_while_waiting=earlier.waits_for is not None)
        choice.num_retries += 1
        if self.queue.num_slots + 2 < self._max_slots and choice.tenant != "c" and earlier.has_slot:
            self.world.occurred.update(replaced_while_held=earlier.waits_for is not None)
            choice.ticket = Ticket(earlier.tenant, earlier.quota, earlier.max_work, is_resume)
            self.queue.arrive(choice.ticket, self.now)
            self._on_slot(choice, choice.ticket)
            self.queue.release(earlier, Work(), self.now)
        else:
            self._end(choice)
            self._queue_for_slot(choice, has_begun=is_resume)

    def _deliver(self, session_id, event) -> None:
        choice = self._choices[session_id]
        ticket = choice.ticket
        assert ticket is not None, f"{session_id}: {event} after the end"
        super()._deliver(session_id, event)
        if isinstance(event, Started):
            self.world.occurred.update(started_late=self.now > ticket.arrived_at + TARGETS.ttft_s)
            for sibling in choice.siblings:
                if sibling.ticket is not None:
                    self.world.occurred.update(begun_while_waiting=sibling.ticket.waits_for is not None)
                    self.queue.set_begun(sibling.ticket, True)
        elif isinstance(event, Completed):
            self.world.occurred.update(completed=1)
            self._soon(partial(self._end, choice))
        elif isinstance(event, Exception):
            self._on_error(choice, ticket, event)

    def _on_error(self, choice: Choice, ticket: Ticket, error: Exception) -> None:
        assert isinstance(error, Overloaded | Unavailable), f"{choice.spec.session_id} failed with {error!r}"
        assert not choice.outcome.events, f"{choice.spec.session_id} was interrupted by {error!r}"
        if str(error) == str(TARGETS.refusal()):
            assert not ticket.has_begun, f"{choice.spec.session_id} was refused after its response had begun"
            assert self.now < ticket.arrived_at + TARGETS.queue_timeout_s + MAX_DELAY_S, "it outlasted the timeout"
            self.world.occurred.update(refused_room=1)
        if choice.num_fallbacks:
            self.world.occurred.update(fell_back=1)
            choice.num_fallbacks -= 1
            choice.spec = replace(choice.spec, session_id=f"{choice.spec.session_id}f")
            self._begin_attempt(choice)
            self._soon(partial(self._on_slot, choice, ticket))
        else:
            self._soon(partial(self._cancel_all, choice.siblings))

    def _cancel_all(self, choices: list[Choice]) -> None:
        for choice in choices:
            if choice.ticket is not None:
                self.world.occurred.update(cancelled_while_waiting=choice.ticket.waits_for is not None)
                choice.outcome.cancelled = not choice.outcome.ended
                self._end(choice)

    def _end(self, choice: Choice) -> None:
        if (ticket := choice.ticket) is not None:
            choice.ticket = None
            self.rounds.cancel(choice.spec.session_id, self.now)
            self.queue.release(ticket, Work(len(choice.spec.prompt), len(choice.outcome.tokens)), self.now)
            self._flush()
