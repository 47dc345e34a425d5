"""A draft worker that failed returns to service, even if a healthy one could take all sessions."""

import pytest

from tests.unit.router.rounds.test_transcripts import Router

RESTART = ("lost a", "drafter a", "opened first draft")
STALL = ("wait 0.11", "opened first draft")


def after_failure(commands):
    """Worker ``a`` has just failed, and its session has moved to ``b``."""
    router = Router()
    play(router, "verifier v", "drafter a", "drafter b", "submit first", "opened first draft", "opened first")
    assert placement(router) == {"first": "a"}
    play(router, *commands)
    assert placement(router) == {"first": "b"}
    return router


def play(router, *commands):
    for command in commands:
        router.play(command)


def placement(router):
    return {name: session.draft.worker for name, session in router.rounds.sessions.items()}


def review_s(router):
    return router.rounds.policy.retry_max_s + 0.01


@pytest.mark.parametrize("failure", [RESTART, STALL], ids=["restart", "stall"])
def test_one_session_probes_the_worker_and_then_it_gets_its_share(failure):
    router = after_failure(failure)
    play(router, "submit early", "wait 0.3", "submit probe", "submit meanwhile")
    assert placement(router) == {"first": "b", "early": "b", "probe": "a", "meanwhile": "b"}
    play(router, "opened probe draft", "opened probe", "drafts probe 4 5 6", f"wait {review_s(router)}")
    play(router, "submit x", "submit y")
    assert router.rounds.workers.draft_workers["a"].sessions == {"probe", "x", "y"}


@pytest.mark.parametrize(
    "outcome",
    [(), ("opened probe draft", "opened probe", "wait 0.2", "verdict probe 4"), ("refused probe gone draft",)],
    ids=["frozen", "silent", "unreachable"],
)
def test_a_session_whose_probe_fails_moves_and_a_later_one_tries_again(outcome):
    router = after_failure(STALL)
    play(router, "wait 0.3", "submit probe")
    assert placement(router)["probe"] == "a"
    play(router, *outcome, f"wait {review_s(router)}", "submit later")
    assert placement(router) == {"first": "b", "probe": "b", "later": "a"}


def test_a_long_prefill_does_not_count_as_a_failed_probe():
    router = after_failure(STALL)
    play(router, "wait 0.3", "submit probe", "opened probe draft", f"wait {review_s(router)}")
    assert placement(router)["probe"] == "a"
    play(router, "opened probe", "wait 0.2", "verdict probe 4", f"wait {review_s(router)}")
    assert placement(router)["probe"] == "b"


def test_no_session_is_risked_while_a_healthy_worker_is_idle():
    router = after_failure(STALL)
    play(router, "cancel first", "wait 0.3", "submit only")
    assert placement(router) == {"only": "b"}


@pytest.mark.parametrize(("refusal", "expected"), [("gone", "b"), ("full", "a")])
def test_a_frozen_worker_is_avoided_even_if_requests_end_before_their_open_times_out(refusal, expected):
    router = Router()
    play(router, "verifier v", "drafter a", "drafter b", "submit short", "opened short", "verdict short 4 end")
    play(router, f"refused short {refusal} draft", "submit next")
    assert placement(router) == {"next": expected}
