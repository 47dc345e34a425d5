"""Fair sharing of concurrency slots, simulated in virtual time at ``TOKEN_S`` per output token."""

import heapq
import itertools
import random
from collections.abc import Iterable
from dataclasses import replace
from enum import Enum, auto

import pytest
from hypothesis import given
from hypothesis import strategies as st
from paceline.common.types.requests import Quota, Request, Resume, SamplingRequest
from paceline.router.placement.fair_queue import (
    MAX_LEAD_TOKENS,
    RESERVED_SLOT_INTERVAL,
    SHORT_REQUEST_TOKENS,
    FairQueue,
)
from paceline.router.placement.start import LatencyTargets
from paceline.router.placement.ticket import Ticket, Work
from paceline.router.preparation import estimate_max_work
from paceline.text.encoding import NO_TEXTS, RequestTexts

TOKEN_S = 0.01
NUM_SLOTS = 8
LONG = 200  # output tokens
DURATION_S = LONG * TOKEN_S


class State(Enum):
    WAITING = auto()
    RUNNING = auto()
    REJECTED = auto()
    FINISHED = auto()


class Claim(Ticket):
    """A ticket that remembers what became of it."""

    state = State.WAITING
    rejection = None


class Slots:
    """A queue whose methods return the tickets that they admit."""

    def __init__(self, *limits) -> None:
        self.queue = FairQueue(*limits)
        self._admitted = []

    def arrive(self, claim, now):
        def decide(refusal):
            claim.state = State.REJECTED if refusal else State.RUNNING
            claim.rejection = refusal
            if refusal is None:
                self._admitted.append(claim)

        claim.on_decision = decide
        admitted = self._admitted = []
        self.queue.arrive(claim, now)
        if claim.rejection:
            self.queue.release(claim, Work(), now)
        return admitted

    def release(self, claim, actual, now):
        admitted = self._admitted = []
        if not claim.rejection:
            claim.state = State.FINISHED
            self.queue.release(claim, actual, now)
        return admitted


class Simulation:
    """A discrete-event simulation of requests that arrive at the slots and finish."""

    def __init__(self, slots: Slots) -> None:
        self.slots = slots
        self.arrived_at: dict[Ticket, float] = {}
        self._output_lens: dict[Ticket, int] = {}  # their true lengths
        self._events: list[tuple[float, int, Ticket]] = []
        self._numbers = itertools.count()

    def submit(
        self, at: Iterable[float], tenant: str, output_len: int, max_tokens: int | None = None, **quota: int
    ) -> None:
        """Schedule requests with a true output length and a declared ``max_tokens``."""
        for moment in at:
            ticket = Claim(tenant, Quota(**quota), Work(0, max_tokens or output_len))
            self._output_lens[ticket] = output_len
            self._schedule(moment, ticket)

    def run(self, until: float = float("inf")) -> None:
        while self._events and self._events[0][0] < until:
            now, _, ticket = heapq.heappop(self._events)
            if ticket.state is State.RUNNING:
                admitted = self.slots.release(ticket, Work(0, self._output_lens[ticket]), now)
            else:
                self.arrived_at[ticket] = now
                admitted = self.slots.arrive(ticket, now)
            for request in admitted:
                if request.state is State.RUNNING:
                    self._schedule(now + self._output_lens[request] * TOKEN_S, request)

    def work(self, tenant: str, start: float, end: float) -> int:
        """Return the output tokens of the tenant's requests that were admitted in this interval."""
        return sum(
            self._output_lens[request] for request in self._admitted(tenant) if start <= request.admitted_at < end
        )

    def waits(self, tenant: str) -> list[float]:
        """Return the queueing time of each admitted request, in seconds."""
        return [request.admitted_at - self.arrived_at[request] for request in self._admitted(tenant)]

    def rejected(self, tenant: str) -> list[Ticket]:
        return [request for request in self.arrived_at if request.tenant == tenant and request.state is State.REJECTED]

    def _admitted(self, tenant: str) -> list[Ticket]:
        admitted_states = (State.RUNNING, State.FINISHED)
        return [request for request in self.arrived_at if request.tenant == tenant and request.state in admitted_states]

    def _schedule(self, at: float, ticket: Ticket) -> None:
        heapq.heappush(self._events, (at, next(self._numbers), ticket))


def arrivals(share: float, output_len: int, start: float = 0.0, end: float = 400.0) -> list[float]:
    """Return evenly spaced arrival times that demand this share of all slots."""
    every = output_len * TOKEN_S / NUM_SLOTS / share
    return [start + every * number for number in range(int((end - start) / every))]


def ticket(tenant: str = "a", tokens: int = LONG, **quota: int) -> Ticket:
    return Claim(tenant, Quota(**quota), Work(0, tokens))


def test_backlogged_tenants_are_served_in_proportion_to_weight() -> None:
    sim = Simulation(Slots(NUM_SLOTS, 64))
    sim.submit(arrivals(3, 50), "many short outputs", 50, weight=1)
    sim.submit(arrivals(0.6, 400), "few long ones", 400, weight=2)
    sim.submit(arrivals(1, 100), "others", 100, weight=3)
    sim.run()
    work = [sim.work(tenant, 50, 350) for tenant in ("many short outputs", "few long ones", "others")]
    assert [served / sum(work) for served in work] == pytest.approx([1 / 6, 2 / 6, 3 / 6], rel=0.05)
    assert sum(work) * TOKEN_S == pytest.approx(300 * NUM_SLOTS, rel=0.05)


def test_a_tenant_below_its_share_gets_the_next_free_slot() -> None:
    sim = Simulation(Slots(NUM_SLOTS, 16))
    sim.submit(arrivals(4.75, LONG), "flood", LONG)
    sim.submit(arrivals(0.25, LONG), "modest", LONG)
    sim.run()
    assert not sim.rejected("modest")
    assert max(sim.waits("modest")) <= DURATION_S


@pytest.mark.parametrize("max_tokens", [LONG, 20 * LONG])
def test_overstating_max_tokens_gains_nothing(max_tokens: int) -> None:
    sim = Simulation(Slots(NUM_SLOTS, 16))
    sim.submit(arrivals(2, LONG), "honest", LONG)
    sim.submit(arrivals(2, LONG), "other", LONG, max_tokens=max_tokens)
    sim.run()
    assert sim.work("other", 0, 400) == pytest.approx(sim.work("honest", 0, 400), rel=0.05)


def test_varying_output_lengths_gain_nothing() -> None:
    """A tenant with mostly short outputs is undercharged for a long one until it finishes."""
    sim, rng = Simulation(Slots(NUM_SLOTS, 16)), random.Random(1)
    sim.submit(arrivals(2, LONG), "steady", LONG)
    for moment in arrivals(2, LONG):
        sim.submit([moment], "changing", rng.choice([10, 10, 10, 4 * LONG - 30]), max_tokens=4 * LONG)
    sim.run()
    assert sim.work("changing", 0, 400) == pytest.approx(sim.work("steady", 0, 400), rel=0.1)


def test_idle_tenants_earn_no_credit() -> None:
    sim = Simulation(Slots(NUM_SLOTS, 16))
    sim.submit(arrivals(2, LONG), "busy", LONG)
    sim.submit(arrivals(2, LONG, start=200), "late", LONG)
    sim.run()
    assert sim.work("late", 200, 240) == pytest.approx(sim.work("busy", 200, 240), rel=0.15)


def test_failing_requests_do_not_starve_others() -> None:
    slots = Slots(1, 1000)
    wanted = [ticket("failing") for _ in range(2 * LONG)] + [ticket("other") for _ in range(2)]
    running = [admitted for request in wanted for admitted in slots.arrive(request, 0.0)]
    while wanted[-1].state is State.WAITING:
        left = running.pop()
        running = slots.release(left, Work() if left.tenant == "failing" else left.max_work, 0.0)
    assert wanted[-3].state is State.WAITING, "all that failed went first"


def test_queue_capacity_is_shared_by_weight() -> None:
    slots, waiting = Slots(1, 12), list[int]()
    slots.arrive(ticket("early"), 0.0)
    for name, weight in (("first", 1), ("second", 2), ("third", 2), ("first", 1), ("late", 6)):
        wanted = [ticket(name, weight=weight) for _ in range(20)]
        for request in wanted:
            assert slots.arrive(request, 0.0) == []
        waiting.append(sum(request.state is State.WAITING for request in wanted))
    assert waiting == [6, 6, 4, 0, 6]


def test_the_queue_never_exceeds_twice_its_size() -> None:
    slots, wanted = Slots(1, 5), [ticket(str(number)) for number in range(20)]
    for request in wanted:
        slots.arrive(request, 0.0)
    assert [request.state for request in wanted] == [
        State.RUNNING,
        *[State.WAITING] * 10,
        *[State.REJECTED] * 9,
    ]


def test_tenant_limits_apply_and_can_change() -> None:
    slots = Slots(NUM_SLOTS, 16)
    mine = [ticket(max_sessions=2, max_waiting=1) for _ in range(4)]
    for request in mine:
        slots.arrive(request, 0.0)
    assert [request.state for request in mine] == [
        State.RUNNING,
        State.RUNNING,
        State.WAITING,
        State.REJECTED,
    ]
    assert slots.release(mine[0], Work(), 1.0) == [mine[2]]
    more = [ticket(max_sessions=2, max_waiting=2), ticket(max_sessions=2, max_waiting=2)]
    for request in more:
        assert slots.arrive(request, 1.0) == []
    last = ticket(max_sessions=4, max_waiting=0)
    assert slots.arrive(last, 1.0) == more
    assert last.state is State.REJECTED


def test_short_requests_do_not_wait_for_long_ones() -> None:
    slots = Slots(RESERVED_SLOT_INTERVAL, 100)
    long = [ticket("a") for _ in range(RESERVED_SLOT_INTERVAL)]
    for request in long:
        slots.arrive(request, 0.0)
    assert [request.state for request in long[-2:]] == [State.RUNNING, State.WAITING]
    short, next_one = ticket("a", SHORT_REQUEST_TOKENS), ticket("b", SHORT_REQUEST_TOKENS)
    assert slots.arrive(short, 0.0) == [short]
    assert slots.arrive(next_one, 0.0) == []
    assert slots.release(short, short.max_work, 1.0) == [next_one]
    assert slots.release(long[0], long[0].max_work, 1.0) == [long[-1]]


def test_many_short_requests_get_no_more_than_their_share() -> None:
    """The reserved slots give them a bounded lead."""
    slots = Slots(RESERVED_SLOT_INTERVAL, 64)
    sim = Simulation(slots)
    sim.submit(arrivals(8, LONG), "long", LONG, weight=99)
    sim.submit(arrivals(1, 10), "short", 10, weight=1)
    sim.run()
    assert sim.work("short", 0, 400) <= sim.work("long", 0, 400) / 99 + 2 * MAX_LEAD_TOKENS


@pytest.mark.parametrize(
    "quota", [{"weight": 1}, {"weight": 3}, {"weight": 3, "max_sessions": 1}], ids=["light", "heavy", "bounded"]
)
def test_retry_after_is_when_half_the_queue_has_been_admitted(quota: dict[str, int]) -> None:
    sim = Simulation(Slots(NUM_SLOTS, 64))
    sim.submit(arrivals(2, LONG), "others", LONG, weight=2, max_waiting=20)
    sim.submit(arrivals(2, LONG), "mine", LONG, **quota, max_waiting=20)
    sim.run()
    mine = [request for request in sim.arrived_at if request.tenant == "mine"]
    rejected = [request for request in sim.rejected("mine") if 100 < sim.arrived_at[request] < 200]
    for request in rejected:
        arrived_at, rejection = sim.arrived_at[request], request.rejection
        assert rejection is not None
        queue = [other for other in mine if sim.arrived_at[other] < arrived_at < other.admitted_at]
        gone = [other for other in queue if other.admitted_at <= arrived_at + rejection.retry_after_s]
        assert 0.25 <= len(gone) / len(queue) <= 0.75, (arrived_at, rejection, len(queue), len(gone))
    assert rejected


STEPS = st.tuples(st.sampled_from("aabbbcd"), st.integers(1, 300), st.integers(0, 100))


@given(st.lists(STEPS, max_size=60), st.integers(1, 4), st.integers(0, 5), st.randoms(use_true_random=False))
def test_no_slot_is_ever_leaked(
    steps: list[tuple[str, int, int]], max_running: int, max_waiting: int, rng: random.Random
) -> None:
    """Under any arrivals and departures, no request waits while it could have a slot."""
    slots, present, now = Slots(max_running, max_waiting), list[Ticket](), 0.0
    bounds = {"a": Quota(), "b": Quota(2, max_sessions=2), "c": Quota(5, max_waiting=1), "d": Quota(1, 1, 0)}

    def check() -> None:
        waiting = [request for request in present if request.state is State.WAITING]
        running = [request.tenant for request in present if request.state is State.RUNNING]
        assert (slots.queue.num_slots, slots.queue.num_waiting) == (len(running), len(waiting))
        assert len(running) <= max_running
        assert len(waiting) <= 2 * max_waiting
        for request in waiting:
            assert len(running) == max_running or running.count(request.tenant) == request.quota.max_sessions

    for tenant, tokens, departure in steps:
        now += 1.0
        present.append(Claim(tenant, bounds[tenant], Work(tokens, tokens)))
        slots.arrive(present[-1], now)
        check()
        if departure % 2:
            left = present.pop(departure % len(present))
            slots.release(left, Work(tokens, rng.randrange(tokens)), now)
            check()
    while running := [
        request for request in present if request.state is State.RUNNING
    ]:  # finish every admitted request
        slots.release(running[0], Work(), now)
        check()
    assert (slots.queue.num_tickets, slots.queue.num_slots, slots.queue.num_waiting, slots.queue.active) == (
        0,
        0,
        0,
        {},
    )


WORK, WEIGHT = st.lists(st.integers(1, 1000), min_size=1, max_size=20), st.integers(1, 9)
FLOODS = st.lists(st.sampled_from("abcd"), min_size=20, max_size=60)


@given(st.tuples(WORK, WORK), st.tuples(WEIGHT, WEIGHT), st.integers(1, 5), st.randoms(use_true_random=False))
def test_two_backlogged_tenants_differ_by_at_most_one_request_each(
    work: tuple[list[int], list[int]], weight: tuple[int, int], max_running: int, rng: random.Random
) -> None:
    """Theorem 1 of the paper on start-time fair queueing, with any number of slots."""
    slots, running, done = Slots(max_running, 1000), list[Ticket](), {"a": 0.0, "b": 0.0}
    weights, sizes = dict(zip("ab", weight, strict=True)), dict(zip("ab", work, strict=True))
    bound = sum(max(sizes[tenant]) / weights[tenant] for tenant in "ab")

    def come(tenant: str) -> None:
        wanted = Claim(tenant, Quota(weights[tenant]), Work(rng.choice(sizes[tenant])))
        enter(slots.arrive(wanted, 0.0))

    def enter(admitted: list[Ticket]) -> None:
        for request in admitted:
            running.append(request)
            done[request.tenant] += request.max_work.tokens / weights[request.tenant]
            come(request.tenant)

    initial = [Claim("early", Quota(), Work(1)) for _ in range(max_running)]
    for request in initial:
        slots.arrive(request, 0.0)
    for tenant in "aabb":
        come(tenant)
    running += initial
    for _ in range(100):
        left = running.pop(rng.randrange(len(running)))
        enter(slots.release(left, left.max_work, 0.0))
        assert abs(done["a"] - done["b"]) <= bound


@given(FLOODS, st.integers(1, 4), st.randoms(use_true_random=False))
def test_a_new_tenant_gets_one_of_the_next_slots(floods: list[str], max_running: int, rng: random.Random) -> None:
    """No tenant starves, whatever the number and weights of the others."""
    slots, running = Slots(max_running, 1000), list[Ticket]()
    for tenant in floods:
        running += slots.arrive(Claim(tenant, Quota(rng.randint(1, 9)), Work(rng.randint(1, 1000))), 0.0)
    for _ in range(rng.randint(0, 10)):
        left = running.pop(rng.randrange(len(running)))
        running += slots.release(left, left.max_work, 0.0)
    newcomer = ticket("newcomer")
    running += slots.arrive(newcomer, 0.0)
    for _ in "abcd":
        if newcomer.state is State.WAITING:
            left = running.pop(rng.randrange(len(running)))
            running += slots.release(left, left.max_work, 0.0)
    left = running.pop(0)
    slots.release(left, left.max_work, 0.0)
    assert newcomer.state is not State.WAITING


def test_with_a_target_a_slot_goes_to_a_request_that_can_still_meet_it() -> None:
    slots = Slots(1, 5, LatencyTargets(ttft_s=2))
    running, late, timely = ticket(), ticket(), ticket()
    for arriving, now in ((running, 0), (late, 0), (timely, 3)):
        slots.arrive(arriving, now)
    assert slots.release(running, Work(), 3.5) == [timely]
    assert slots.release(timely, Work(), 4) == [late]


def test_work_is_estimated_before_tokenisation() -> None:
    request = Request(sampling=SamplingRequest(max_tokens=5))
    assert estimate_max_work(replace(request, tokens=(1, 2, 3)), NO_TEXTS, 100) == Work(3, 5)
    assert estimate_max_work(request, RequestTexts(prompt="x" * 40), 100) == Work(10, 5)
    resumed = Resume((1, 2), (3,), 0, "", 1, "s")
    assert estimate_max_work(replace(request, resume=resumed), NO_TEXTS, 100) == Work(2, 5)
    for asked, output_len in ((None, 100), (1000, 100), (-5, 1)):
        wanted = replace(request, tokens=(1,), sampling=SamplingRequest(max_tokens=asked))
        assert estimate_max_work(wanted, NO_TEXTS, 100) == Work(1, output_len)
