"""Who of many tenants gets a place: in virtual time, where an answer takes ``TOKEN_S`` a token."""

from __future__ import annotations

import heapq
import itertools
import random
from collections.abc import Iterable
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from paceline.router.admission import (
    AHEAD_TOKENS,
    KEPT_SHARE,
    SHORT_TOKENS,
    Places,
    Ticket,
    TicketState,
    Work,
    most_work,
)
from paceline.text.encoding import NO_TEXTS, RequestTexts
from paceline.types.requests import Quota, Request, Resume, SamplingRequest

TOKEN_S = 0.01
PLACES = 8
LONG = 200  # tokens of an answer
ANSWER_S = LONG * TOKEN_S


class Hall:
    """Places, requests that come to them, and their answers."""

    def __init__(self, places: Places) -> None:
        self.places = places
        self.came: dict[Ticket, float] = {}
        self._answers: dict[Ticket, int] = {}  # their true lengths
        self._events: list[tuple[float, int, Ticket]] = []
        self._numbers = itertools.count()

    def ask(self, at: Iterable[float], tenant: str, answer: int, says: int | None = None, **quota: int) -> None:
        """Requests will come; their answers have a length, and ``says`` is what they say of it."""
        for moment in at:
            ticket = Ticket(tenant, Quota(**quota), Work(0, says or answer))
            self._answers[ticket] = answer
            self._happens(moment, ticket)

    def run(self, until: float = float("inf")) -> None:
        """All that happens before then."""
        while self._events and self._events[0][0] < until:
            now, _, ticket = heapq.heappop(self._events)
            if ticket.state is TicketState.UNDER_WAY:
                settled = self.places.leave(ticket, Work(0, self._answers[ticket]), now)
            else:
                self.came[ticket] = now
                settled = self.places.arrive(ticket, now)
            for each in settled:
                if each.state is TicketState.UNDER_WAY:
                    self._happens(now + self._answers[each] * TOKEN_S, each)

    def work(self, tenant: str, start: float, end: float) -> int:
        """Tokens of a tenant's answers that began in between."""
        return sum(self._answers[each] for each in self._let_in(tenant) if start <= each.since < end)

    def waits(self, tenant: str) -> list[float]:
        """Of those let in, seconds."""
        return [each.since - self.came[each] for each in self._let_in(tenant)]

    def refused(self, tenant: str) -> list[Ticket]:
        """All of a tenant."""
        return [each for each in self.came if each.tenant == tenant and each.state is TicketState.REFUSED]

    def _let_in(self, tenant: str) -> list[Ticket]:
        gone_in = (TicketState.UNDER_WAY, TicketState.OVER)
        return [each for each in self.came if each.tenant == tenant and each.state in gone_in]

    def _happens(self, at: float, ticket: Ticket) -> None:
        heapq.heappush(self._events, (at, next(self._numbers), ticket))


def regularly(share: float, answer: int, start: float = 0.0, end: float = 400.0) -> list[float]:
    """When requests come that ask for such a share of all places."""
    every = answer * TOKEN_S / PLACES / share
    return [start + every * number for number in range(int((end - start) / every))]


def ticket(tenant: str = "a", tokens: int = LONG, **quota: int) -> Ticket:
    return Ticket(tenant, Quota(**quota), Work(0, tokens))


def test_tenants_that_want_more_get_work_by_their_weights() -> None:
    hall = Hall(Places(PLACES, 64))
    hall.ask(regularly(3, 50), "many short answers", 50, weight=1)
    hall.ask(regularly(0.6, 400), "few long ones", 400, weight=2)
    hall.ask(regularly(1, 100), "others", 100, weight=3)
    hall.run()
    work = [hall.work(tenant, 50, 350) for tenant in ("many short answers", "few long ones", "others")]
    assert [each / sum(work) for each in work] == pytest.approx([1 / 6, 2 / 6, 3 / 6], rel=0.05)
    assert sum(work) * TOKEN_S == pytest.approx(300 * PLACES, rel=0.05)


def test_a_tenant_under_its_share_waits_for_the_next_place_and_no_longer() -> None:
    hall = Hall(Places(PLACES, 16))
    hall.ask(regularly(4.75, LONG), "flood", LONG)
    hall.ask(regularly(0.25, LONG), "modest", LONG)
    hall.run()
    assert not hall.refused("modest")
    assert max(hall.waits("modest")) <= ANSWER_S


@pytest.mark.parametrize("says", [LONG, 20 * LONG])
def test_nothing_is_gained_by_what_one_says_of_an_answer(says: int) -> None:
    hall = Hall(Places(PLACES, 16))
    hall.ask(regularly(2, LONG), "honest", LONG)
    hall.ask(regularly(2, LONG), "other", LONG, says=says)
    hall.run()
    assert hall.work("other", 0, 400) == pytest.approx(hall.work("honest", 0, 400), rel=0.05)


def test_nothing_is_gained_by_answers_of_changing_lengths() -> None:
    """Whoever usually has short answers is charged little for a long one, and more when it is over."""
    hall, rng = Hall(Places(PLACES, 16)), random.Random(1)
    hall.ask(regularly(2, LONG), "steady", LONG)
    for moment in regularly(2, LONG):
        hall.ask([moment], "changing", rng.choice([10, 10, 10, 4 * LONG - 30]), says=4 * LONG)
    hall.run()
    assert hall.work("changing", 0, 400) == pytest.approx(hall.work("steady", 0, 400), rel=0.1)


def test_idle_tenants_save_up_no_credit() -> None:
    hall = Hall(Places(PLACES, 16))
    hall.ask(regularly(2, LONG), "busy", LONG)
    hall.ask(regularly(2, LONG, start=200), "late", LONG)
    hall.run()
    assert hall.work("late", 200, 240) == pytest.approx(hall.work("busy", 200, 240), rel=0.15)


def test_requests_that_fail_keep_nobody_waiting() -> None:
    places = Places(1, 1000)
    wanted = [ticket("failing") for _ in range(2 * LONG)] + [ticket("other") for _ in range(2)]
    inside = [settled for each in wanted for settled in places.arrive(each, 0.0)]
    while wanted[-1].state is TicketState.WAITING:
        left = inside.pop()
        inside = places.leave(left, Work() if left.tenant == "failing" else left.most, 0.0)
    assert wanted[-3].state is TicketState.WAITING, "all that failed went first"


def test_places_to_wait_are_shared_by_weight() -> None:
    places, waiting = Places(1, 12), list[int]()
    places.arrive(ticket("early"), 0.0)
    for name, weight in (("first", 1), ("second", 2), ("third", 2), ("first", 1), ("late", 6)):
        wanted = [ticket(name, weight=weight) for _ in range(20)]
        for each in wanted:
            assert places.arrive(each, 0.0) == []
        waiting.append(sum(each.state is TicketState.WAITING for each in wanted))
    assert waiting == [6, 6, 4, 0, 6]


def test_however_many_tenants_come_no_more_than_twice_the_places_to_wait_are_taken() -> None:
    places, wanted = Places(1, 5), [ticket(str(number)) for number in range(20)]
    for each in wanted:
        places.arrive(each, 0.0)
    assert [each.state for each in wanted] == [
        TicketState.UNDER_WAY,
        *[TicketState.WAITING] * 10,
        *[TicketState.REFUSED] * 9,
    ]


def test_a_tenant_has_bounds_of_its_own_which_may_change() -> None:
    places = Places(PLACES, 16)
    mine = [ticket(max_sessions=2, max_waiting=1) for _ in range(4)]
    for each in mine:
        places.arrive(each, 0.0)
    assert [each.state for each in mine] == [
        TicketState.UNDER_WAY,
        TicketState.UNDER_WAY,
        TicketState.WAITING,
        TicketState.REFUSED,
    ]
    assert places.leave(mine[0], Work(), 1.0) == [mine[2]]
    more = [ticket(max_sessions=2, max_waiting=2), ticket(max_sessions=2, max_waiting=2)]
    for each in more:
        assert places.arrive(each, 1.0) == []
    last = ticket(max_sessions=4, max_waiting=0)
    assert places.arrive(last, 1.0) == more
    assert last.state is TicketState.REFUSED


def test_short_requests_do_not_wait_for_long_answers() -> None:
    places = Places(KEPT_SHARE, 100)
    long = [ticket("a") for _ in range(KEPT_SHARE)]
    for each in long:
        places.arrive(each, 0.0)
    assert [each.state for each in long[-2:]] == [TicketState.UNDER_WAY, TicketState.WAITING]
    short, next_one = ticket("a", SHORT_TOKENS), ticket("b", SHORT_TOKENS)
    assert places.arrive(short, 0.0) == [short]
    assert places.arrive(next_one, 0.0) == []
    assert places.leave(short, short.most, 1.0) == [next_one]
    assert places.leave(long[0], long[0].most, 1.0) == [long[-1]]


def test_many_short_requests_get_no_more_than_their_share() -> None:
    """They get ahead by the places kept for them, but only so far."""
    places = Places(KEPT_SHARE, 64)
    hall = Hall(places)
    hall.ask(regularly(8, LONG), "long", LONG, weight=99)
    hall.ask(regularly(1, 10), "short", 10, weight=1)
    hall.run()
    assert hall.work("short", 0, 400) <= hall.work("long", 0, 400) / 99 + 2 * AHEAD_TOKENS


@pytest.mark.parametrize(
    "quota", [{"weight": 1}, {"weight": 3}, {"weight": 3, "max_sessions": 1}], ids=["light", "heavy", "bounded"]
)
def test_who_is_refused_is_told_when_half_of_its_queue_will_be_gone(quota: dict[str, int]) -> None:
    hall = Hall(Places(PLACES, 64))
    hall.ask(regularly(2, LONG), "others", LONG, weight=2, max_waiting=20)
    hall.ask(regularly(2, LONG), "mine", LONG, **quota, max_waiting=20)
    hall.run()
    mine = [each for each in hall.came if each.tenant == "mine"]
    refused = [each for each in hall.refused("mine") if 100 < hall.came[each] < 200]
    for each in refused:
        came, refusal = hall.came[each], each.refusal
        assert refusal is not None
        queue = [other for other in mine if hall.came[other] < came < other.since]
        gone = [other for other in queue if other.since <= came + refusal.retry_after_s]
        assert 0.25 <= len(gone) / len(queue) <= 0.75, (came, refusal, len(queue), len(gone))
    assert refused


STEPS = st.tuples(st.sampled_from("aabbbcd"), st.integers(1, 300), st.integers(0, 100))


@given(st.lists(STEPS, max_size=60), st.integers(1, 4), st.integers(0, 5), st.randoms(use_true_random=False))
def test_no_place_is_lost_whatever_comes_and_goes(
    steps: list[tuple[str, int, int]], most: int, most_waiting: int, rng: random.Random
) -> None:
    """Requests come and leave, let in or not, at every moment; nobody waits while there is a place for it."""
    places, here, now = Places(most, most_waiting), list[Ticket](), 0.0
    bounds = {"a": Quota(), "b": Quota(2, max_sessions=2), "c": Quota(5, max_waiting=1), "d": Quota(1, 1, 0)}

    def check() -> None:
        waiting = [each for each in here if each.state is TicketState.WAITING]
        inside = [each.tenant for each in here if each.state is TicketState.UNDER_WAY]
        assert (places.under_way, places.waiting) == (len(inside), len(waiting))
        assert len(inside) <= most
        assert len(waiting) <= 2 * most_waiting
        for each in waiting:
            assert len(inside) == most or inside.count(each.tenant) == each.quota.max_sessions

    for tenant, tokens, leaving in steps:
        now += 1.0
        here.append(Ticket(tenant, bounds[tenant], Work(tokens, tokens)))
        places.arrive(here[-1], now)
        check()
        if leaving % 2:
            left = here.pop(leaving % len(here))
            places.leave(left, Work(tokens, rng.randrange(tokens)), now)
            check()
    while inside := [each for each in here if each.state is TicketState.UNDER_WAY]:  # whoever is let in leaves
        places.leave(inside[0], Work(), now)
        check()
    assert (places.under_way, places.waiting, places.tenants(9)) == (0, 0, ())


WORK, WEIGHT = st.lists(st.integers(1, 1000), min_size=1, max_size=20), st.integers(1, 9)
FLOODS = st.lists(st.sampled_from("abcd"), min_size=20, max_size=60)


@given(st.tuples(WORK, WORK), st.tuples(WEIGHT, WEIGHT), st.integers(1, 5), st.randoms(use_true_random=False))
def test_two_that_always_wait_differ_by_a_request_of_each_at_most(
    work: tuple[list[int], list[int]], weight: tuple[int, int], most: int, rng: random.Random
) -> None:
    """Theorem 1 of the paper on start-time fair queueing, with any number of places."""
    places, inside, done = Places(most, 1000), list[Ticket](), {"a": 0.0, "b": 0.0}
    weights, sizes = dict(zip("ab", weight, strict=True)), dict(zip("ab", work, strict=True))
    bound = sum(max(sizes[tenant]) / weights[tenant] for tenant in "ab")

    def come(tenant: str) -> None:
        wanted = Ticket(tenant, Quota(weights[tenant]), Work(rng.choice(sizes[tenant])))
        enter(places.arrive(wanted, 0.0))

    def enter(settled: list[Ticket]) -> None:
        for each in settled:
            inside.append(each)
            done[each.tenant] += each.most.tokens / weights[each.tenant]
            come(each.tenant)

    places_taken = [Ticket("early", Quota(), Work(1)) for _ in range(most)]
    for each in places_taken:
        places.arrive(each, 0.0)
    for tenant in "aabb":
        come(tenant)
    inside += places_taken
    for _ in range(100):
        left = inside.pop(rng.randrange(len(inside)))
        enter(places.leave(left, left.most, 0.0))
        assert abs(done["a"] - done["b"]) <= bound


@given(FLOODS, st.integers(1, 4), st.randoms(use_true_random=False))
def test_whoever_had_nothing_here_gets_one_of_the_next_places(floods: list[str], most: int, rng: random.Random) -> None:
    """So nobody starves, however many others ask, and of whatever weight."""
    places, inside = Places(most, 1000), list[Ticket]()
    for tenant in floods:
        inside += places.arrive(Ticket(tenant, Quota(rng.randint(1, 9)), Work(rng.randint(1, 1000))), 0.0)
    for _ in range(rng.randint(0, 10)):
        left = inside.pop(rng.randrange(len(inside)))
        inside += places.leave(left, left.most, 0.0)
    newcomer = ticket("newcomer")
    inside += places.arrive(newcomer, 0.0)
    for _ in "abcd":
        if newcomer.state is TicketState.WAITING:
            left = inside.pop(rng.randrange(len(inside)))
            inside += places.leave(left, left.most, 0.0)
    left = inside.pop(0)
    places.leave(left, left.most, 0.0)
    assert newcomer.state is not TicketState.WAITING


def test_what_a_request_takes_is_told_before_its_text_is_encoded() -> None:
    request = Request(sampling=SamplingRequest(max_tokens=5))
    assert most_work(replace(request, tokens=(1, 2, 3)), NO_TEXTS, 100) == Work(3, 5)
    assert most_work(request, RequestTexts(prompt="x" * 40), 100) == Work(10, 5)
    resumed = Resume((1, 2), (3,), 0, "", 1, "s")
    assert most_work(replace(request, resume=resumed), NO_TEXTS, 100) == Work(2, 5)
    for asked, answer in ((None, 100), (1000, 100), (-5, 1)):
        wanted = replace(request, tokens=(1,), sampling=SamplingRequest(max_tokens=asked))
        assert most_work(wanted, NO_TEXTS, 100) == Work(1, answer)
