"""The rounds state machine with a latency target."""

from dataclasses import replace

import pytest
from paceline.common.types.workers import CacheTier, CacheUsage
from paceline.router.placement.fair_queue import FairQueue
from paceline.router.placement.start import LatencyTargets
from paceline.router.placement.ticket import Ticket
from paceline.router.rounds.policy import RoundPolicy
from paceline.router.rounds.rounds import Rounds

from tests.unit.router.rounds.test_rounds import played
from tests.unit.router.rounds.test_transcripts import Router


class QueueingRouter(Router):
    def __init__(self):
        super().__init__()
        self.queue = FairQueue(16, 16, LatencyTargets(ttft_s=1, queue_timeout_s=3))
        self.rounds = Rounds(RoundPolicy(grace_s=1), self.rounds.workers, queue=self.queue)

    def ticket_for(self, options):
        ticket = Ticket(has_begun="proven" in options)
        self.queue.arrive(ticket, self.now)
        return ticket


@pytest.fixture
def router():
    """Its only verifier is full, and `held` waits."""
    router = QueueingRouter()
    for command in ("verifier v max_sessions=1 step=0.01", "drafter d", "submit first mode=off", "opened first"):
        router.play(command)
    assert router.play("submit held") == []
    return router


def said(router, *commands):
    return "\n".join(line for command in commands for line in router.play(command))


def test_a_held_session_opens_on_both_workers_in_the_step_that_makes_room(router):
    lines = said(router, "verdict first 4 end")
    assert "open held on v" in lines
    assert "open held on d" in lines


def test_a_newer_request_overtakes_a_late_one(router):
    assert "open new on v" in said(router, "wait 2", "submit new", "verdict first 4 end")
    assert router.queue.num_waiting == 1


@pytest.mark.parametrize(
    ("commands", "expected"),
    [
        (["verifier w", "wait 0.1"], "open held on w"),
        (["wait 3.1"], "held: Overloaded: the service is overloaded"),
        (["lost v", "wait 0.5", "verifier v", "wait 0.1"], "open held on v"),
        (["lost v", "wait 1.1"], "held: Unavailable: no verifier of model 'm' is up"),
        (["cancel held", "submit hurried deadline=0.5", "wait 0.6"], "hurried: DeadlineExceeded"),
    ],
)
def test_every_held_session_leaves_the_queue(router, commands, expected):
    assert expected in said(router, *commands)
    assert not router.queue.num_waiting


def test_a_resumed_session_is_never_refused(router):
    assert "resumed:" not in said(router, "submit resumed committed=8 epoch=2 proven=1", "wait 3.5")
    assert "open resumed on w" in said(router, "verifier w", "wait 0.1")


@pytest.mark.parametrize("resume", ["epoch=1", "epoch=1 committed=8", "committed=8"])
def test_an_unproven_resume_waits_its_turn_and_times_out(router, resume):
    assert "open held on v" in said(router, f"submit invented {resume}", "verdict first 4 end")
    assert "invented: Overloaded" in said(router, "wait 3.1")


def test_an_unproven_resume_times_out_at_a_verifier_that_other_routers_have_filled(router):
    assert "open invented on v" in said(router, "cancel held", "submit invented epoch=1", "verdict first 4 end")
    assert "invented: Overloaded" in said(router, "wait 3.1", "refused invented full")


@pytest.mark.parametrize(
    ("commands", "expected"),
    [(["verifier v", "wait 0.1"], "open resumed on v"), (["wait 0.6"], "resumed: Unavailable")],
)
def test_a_resume_waits_one_grace_period_for_a_verifier(router, commands, expected):
    assert "resumed:" not in said(
        router, "cancel first", "cancel held", "lost v", "submit resumed epoch=2 proven=1", "wait 0.5"
    )
    assert expected in said(router, *commands)


@pytest.mark.parametrize(("commands", "is_refused"), [([], True), (["opened held"], False)])
def test_a_verifier_that_does_not_answer_cannot_keep_a_request_beyond_the_timeout(router, commands, is_refused):
    assert "held: Over" not in said(router, "verdict first 4 end", "wait 3.5", *commands)
    assert ("held: Overloaded" in said(router, "heartbeat v", "wait 3.6")) is is_refused


@pytest.mark.parametrize(
    ("commands", "expected"), [(["verifier v"], "open resumed on v"), (["wait 3"], "resumed: Unavailable")]
)
def test_waiting_for_capacity_does_not_use_up_the_grace_period(router, commands, expected):
    said(router, "cancel held", "submit resumed epoch=2 proven=1", "verdict first 4 end", "refused resumed full")
    said(router, "wait 2", "refused resumed full", "lost v")
    assert "resumed:" not in said(router, "wait 0.5")
    assert expected in said(router, *commands)


def test_a_begun_response_that_was_refused_gets_the_next_free_place(router):
    said(router, "submit resumed epoch=2 proven=1", "verdict first 4 end", "refused resumed full")
    assert "open resumed on v" in said(router, "step v")
    assert router.queue.num_waiting == 1


def test_a_begun_response_does_not_back_off_behind_newer_requests(router):
    said(router, "cancel held", "submit resumed epoch=2 proven=1", "verdict first 4 end")
    for _ in range(8):
        assert "open resumed on v" in said(router, "refused resumed full", "wait 0.21")


def test_a_session_replaces_a_held_one_with_its_id(router):
    assert said(router, "wait 2", "submit held", "wait 2") == ""
    assert router.queue.num_waiting == 1
    assert said(router, "verdict first 4 end").count("open held on v") == 1
    assert not router.queue.num_waiting


def test_a_step_looks_at_no_other_session_while_requests_are_held(router):
    class Unscannable(dict):
        def __iter__(self):
            raise AssertionError("all sessions were scanned")

        values = items = keys = __iter__

    router.rounds.sessions = router.rounds._state.sessions = Unscannable(router.rounds.sessions)
    assert "open held on v" in said(router, "verdict first 4", "verdict first 4 end")


@pytest.mark.parametrize(("commands", "chosen"), [([], "w"), (["opened long", "verdict long 4"], "v")])
def test_placement_counts_queued_prefill_even_without_a_target(commands, chosen):
    prompt = ",".join(["7"] * 60)
    router = played("verifier v", "verifier w", f"submit long mode=off prompt={prompt}", "submit short", *commands)
    assert f"open next on {chosen}" in said(router, "submit next")


def test_a_verifier_that_other_routers_have_filled_is_asked_again(router):
    said(router, "verdict first 4 end")
    assert "held: Overloaded" not in said(router, "refused held full")
    assert "open held on v" in said(router, "wait 0.1")
    assert "held: Overloaded" in said(router, "wait 3", "refused held full")


def test_a_resumed_session_gets_the_next_free_place(router):
    lines = said(router, "submit resumed committed=8 epoch=2 proven=1", "verdict first 4 end")
    assert "open resumed on v" in lines
    assert "open held" not in lines


@pytest.mark.parametrize(
    ("is_computed", "read_cost", "chosen"), [(False, 0.0, "v"), (True, 0.0, "w"), (True, 0.1, "w"), (True, 0.8, "v")]
)
def test_a_prefix_goes_to_another_verifier_once_it_is_computed_if_that_loads_it_fast(is_computed, read_cost, chosen):
    commands = ["opened first", "verdict first 4"] if is_computed else []
    router = played("verifier v", "verifier w")
    for verifier in router.rounds.workers.verifiers.values():
        verifier.info = replace(verifier.info, context_length=4096)
        verifier.record_cache_tiers((CacheTier("redis"),))
        verifier.cache_usage = CacheUsage(redis_read_cost=read_cost)
    options = f"mode=off prompt={','.join(['7'] * 2048)}"
    assert f"open second on {chosen}" in said(router, f"submit first {options}", *commands, f"submit second {options}")
