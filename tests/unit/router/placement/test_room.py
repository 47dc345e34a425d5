"""The order in which held requests start, and the verifier that they get. A prompt token takes 1 ms."""

from collections import Counter

import pytest
from paceline.common.types.requests import Quota
from paceline.router.placement.fair_queue import FairQueue
from paceline.router.placement.load import ITL_EXPIRY_S, Prefill, VerifierLoad
from paceline.router.placement.start import LatencyTargets
from paceline.router.placement.ticket import Ticket, Work
from paceline.speculation.cost import CostCurve

CURVE = CostCurve([(1, 0.02), (512, 0.512)])


class Pool:
    def __init__(self, addresses="v", interleaves=False, max_slots=1000, max_waiting=256, **targets):
        self.verifiers = [VerifierLoad(address, set(), CURVE, interleaves=interleaves) for address in addresses]
        self.first = self.verifiers[0]
        self.queue = FairQueue(max_slots, max_waiting, LatencyTargets(ttft_s=2, **targets))
        self.tickets = {}
        self.keys = {}
        self.refusals = []
        self.now = 0.0
        self.prefilling = []

    def add(self, key, tokens=400, cached=None, shared=0, **options):
        ticket = self.tickets[key] = Ticket(**options)
        self.keys[ticket] = key
        self.queue.arrive(ticket, self.now)
        ticket.on_decision = lambda error: error and self.refusals.append(key)
        if ticket.has_slot:
            self.queue.hold(ticket, "m", Prefill(tokens, cached or {}, shared), self.verifiers, self.now)
        return self

    def start(self):
        started = {}
        for request, verifier in self.queue.take_startable("m", self.verifiers, lambda _: self.verifiers, self.now):
            verifier.sessions.add(self.keys[request])
            verifier.begin_prefill(self.keys[request], request.prefill.tokens_on(verifier.address), self.now)
            self.prefilling.append(request)
            started[self.keys[request]] = verifier.address
        return started

    def serve_next(self):
        self.start()
        request = self.prefilling.pop(0)
        self.now += request.expected_tokens / 1000
        self.first.end_prefill(self.keys[request], request.expected_tokens, self.now)
        return self.keys[request]

    def refused(self):
        self.queue.refuse_overdue(self.now)
        refusals, self.refusals = self.refusals, []
        return refusals


def test_timely_requests_go_shortest_first_and_then_late_ones_oldest_first():
    pool = Pool().add("old", 900)
    pool.now = 1
    pool.add("less old", 400)
    pool.now = 5
    pool.add("hopeless", 2500).add("long", 900).add("short", 500).add("cached", 5000, {"v": 4600})
    assert [pool.serve_next() for _ in range(6)] == ["cached", "short", "long", "old", "less old", "hopeless"]


def test_nothing_is_held_while_a_verifier_has_room():
    pool = Pool("vw").add("a", 9000).add("b").add("c", 9000)
    assert pool.start() == {"b": "v", "a": "w"}


def test_a_request_waits_for_the_only_verifier_on_which_it_can_be_in_time():
    pool = Pool("vw").add("first", 800)
    pool.start()
    assert pool.add("follow-up", 5000, {"v": 4900}).start() == {}
    pool.now = 0.6
    assert pool.start() == {"follow-up": "v"}


def test_with_a_shared_cache_any_verifier_will_do():
    pool = Pool("vw").add("first", 800)
    pool.start()
    assert pool.add("follow-up", 5000, {"v": 4900}, shared=4900).start() == {"follow-up": "w"}


@pytest.mark.parametrize(("interleaves", "started"), [(True, ["short"]), (False, [])])
def test_a_short_prompt_joins_a_long_prefill_if_the_engine_can_run_both(interleaves, started):
    pool = Pool(interleaves=interleaves).add("long", 9000)
    pool.start()
    assert list(pool.add("short", 100).add("also long", 9000).start()) == started


def test_a_stalled_prefill_stops_further_ones():
    pool = Pool().add("waits for memory")
    pool.start()
    pool.now = 3
    assert pool.add("next").start() == {}


def test_the_prefill_speed_is_measured():
    verifier = Pool().first
    for second in range(0, 400, 10):
        verifier.begin_prefill("s", 1000, second)
        verifier.end_prefill("s", 1000, second + 3)
    assert verifier.prefill_s(1000) == pytest.approx(3, rel=0.02)


@pytest.mark.parametrize(("target_s", "starts"), [(0.2, True), (0.05, False), (0.01, True)])
def test_slow_decoding_holds_new_requests_unless_the_target_is_out_of_reach(target_s, starts):
    pool = Pool(itl_s=target_s)
    pool.first.sessions.update("ab")
    pool.first.record_rounds(2, 2, 2 * 0.1, 0)
    assert bool(pool.add("new").start()) is starts
    pool.now = ITL_EXPIRY_S
    pool.start()
    assert not pool.queue.num_waiting


def test_a_target_that_a_single_request_misses_is_out_of_reach():
    pool = Pool(itl_s=0.05)
    pool.first.sessions.add("a")
    for _ in range(20):
        pool.first.record_rounds(1, 1, 0.1, 0)
    assert pool.add("new").start()


def test_late_requests_are_refused_beyond_the_limits_but_no_choice_of_a_running_request():
    pool = Pool(queue_timeout_s=10, max_waiting=2).add("a").add("b").add("c").add("second choice", has_begun=True)
    assert pool.refused() == []
    pool.now = 2
    assert pool.refused() == ["a"]
    pool.now = 10
    assert pool.refused() == ["b", "c"]
    assert list(pool.start()) == ["second choice"]


def test_a_tenant_fills_only_its_own_part_of_the_queue():
    pool = (
        Pool(max_waiting=6, max_slots=7)
        .add("light", tenant="light")
        .add("never", tenant="strict", quota=Quota(max_waiting=0))
    )
    for number in range(5):
        pool.add(number, tenant="heavy")
    pool.now = 2
    assert pool.refused() == ["never", 0, 1, 2]
    assert pool.add("newcomer", tenant="other").refusals == [3]


def test_a_tenant_at_its_own_limit_displaces_only_its_own_late_requests():
    limited = {"tenant": "limited", "quota": Quota(max_sessions=1)}
    pool = Pool().add("a").add("b").add("own", **limited)
    assert pool.add("too early", **limited).refused() == []
    pool.now = 2
    assert pool.add("new", **limited).refused() == ["own"]


def test_the_wait_for_a_slot_and_for_room_have_one_timeout():
    pool = Pool(max_slots=1, queue_timeout_s=10).add("running")
    pool.start()
    pool.add("second").add("third")
    pool.now = 1
    pool.queue.release(pool.tickets["running"], Work(), pool.now)
    pool.queue.hold(pool.tickets["second"], "m", Prefill(1, {}), pool.verifiers, pool.now)
    pool.now = 9.9
    assert pool.refused() == []
    pool.now = 10
    assert sorted(pool.refused()) == ["second", "third"]


def test_a_routes_models_share_the_timeout():
    pool = Pool(queue_timeout_s=30).add("routed", num_fallbacks=2)
    ticket = pool.tickets["routed"]
    refused_at = []
    for pool.now in range(40):
        if pool.refused():
            refused_at.append(pool.now)
            if ticket.num_fallbacks:
                ticket.num_fallbacks -= 1
                pool.queue.hold(ticket, "fallback", Prefill(1, {}), pool.verifiers, pool.now)
    assert refused_at == [10, 20, 30]


@pytest.mark.parametrize("max_slots", [1, 9], ids=["for a slot", "for room"])
def test_a_waiting_choice_is_exempt_from_the_timeout_only_while_its_response_has_begun(max_slots):
    pool = Pool(max_slots=max_slots, queue_timeout_s=10).add("first")
    pool.start()
    pool.add("second")
    pool.now = 5
    assert pool.refused() == []
    pool.queue.set_begun(pool.tickets["second"], True)
    pool.now = 20
    assert pool.refused() == []
    pool.queue.set_begun(pool.tickets["second"], False)
    assert pool.refused() == ["second"]


def test_responses_that_have_begun_go_first_only_within_their_tenants_share():
    pool = Pool().add("new", 300, tenant="resuming")
    for number in range(3):
        pool.add(f"resume {number}", tenant="resuming", has_begun=True).add(f"other {number}", tenant="other")
    order = [pool.serve_next().split()[0] for _ in range(7)]
    assert order == ["resume", "other", "resume", "other", "resume", "other", "new"]


def test_a_tenant_whose_prompts_are_all_late_still_gets_its_weighted_share():
    pool = Pool()
    served = Counter()
    for number in range(200):
        pool.add(("long", 3000, number), 3000, tenant="long", quota=Quota(weight=3))
        pool.add(("short", 500, number), 500, tenant="short")
        tenant, tokens, _ = pool.serve_next()
        served[tenant] += tokens
    assert served["long"] / served["short"] == pytest.approx(3, rel=0.05)


def test_an_idle_tenant_is_next_but_has_saved_no_credit():
    pool = Pool()
    for number in range(30):
        pool.add(f"heavy {number}", tenant="heavy")
    for _ in range(20):
        pool.serve_next()
    for number in range(10):
        pool.add(f"light {number}", tenant="light")
    assert [pool.serve_next().split()[0] for _ in range(4)] == ["light", "heavy", "light", "heavy"]
