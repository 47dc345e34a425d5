"""What a session that only has lookups sends to its draft worker, and when."""

import pytest

from tests.unit.router.rounds.test_draft_recovery import play
from tests.unit.router.rounds.test_rounds import played
from tests.unit.router.rounds.test_transcripts import Router

VERIFIER = "verifier v credit=128 step=0.008 engine=vllm"
SUBMIT = "submit s mode=auto k=0 max_tokens=190"


def decoding(verifier="", drafter="lookups"):
    router = Router(max_lookup_tokens=31)
    play(router, f"{VERIFIER} {verifier}", f"drafter d ahead {drafter}", "submit t mode=off", "opened t")
    play(router, "verdict t 4 on", SUBMIT, "opened s", "verdict s 4 on", "opened s draft", *["verdict s 4 on"] * 7)
    return router


def told(router, steps, options=""):
    lines = [line for step in steps for line in router.play(f"verdict s {step} on step={step} {options}")]
    return [line.removeprefix("tell d: s has ") for line in lines if line.startswith("tell")]


@pytest.mark.parametrize(
    ("drafter", "submit", "is_deferred"),
    [("lookups", SUBMIT, True), ("", SUBMIT, False), ("lookups", "submit s mode=fixed", False)],
)
def test_lookups_get_the_prompt_only_after_a_gpu_has_it(drafter, submit, is_deferred):
    router = played(VERIFIER, f"drafter d ahead {drafter}")
    opens = [sum(line.startswith("open s on d") for line in router.play(command)) for command in (submit, "opened s")]
    assert opens == [not is_deferred, is_deferred]


@pytest.mark.parametrize(
    ("loads", "num_tokens"), [([1] * 99, 1), ([16] * 99, 61), ([64] * 20 + [1] * 79, 33), ([64] * 99, None)]
)
def test_beside_a_head_only_an_answer_that_is_long_for_its_batch_gets_a_draft_worker(loads, num_tokens):
    router = Router(max_lookup_tokens=31)
    play(router, f"{VERIFIER} head=mtp k=4", "drafter d ahead lookups", SUBMIT)
    lines = [router.play("opened s"), *(router.play(f"verdict s 4 on sessions={load}") for load in loads)]
    opened = [index for index, step in enumerate(lines) if any(line.startswith("open s on d") for line in step)]
    assert opened == ([] if num_tokens is None else [num_tokens])


def test_beside_a_head_the_commits_of_eight_steps_are_sent_together():
    assert told(decoding("head=mtp k=4"), range(1, 18)) == ["1,2,3,4,5,6,7,8 at 11", "9,10,11,12,13,14,15,16 at 19"]


@pytest.mark.parametrize(
    ("drafter", "sessions", "num_messages"), [("lookups", 1, 16), ("lookups", 48, 4), ("", 48, 16)]
)
def test_without_a_head_only_a_large_batch_of_lookups_holds_commits(drafter, sessions, num_messages):
    assert len(told(decoding(drafter=drafter), range(1, 17), f"sessions={sessions}")) == num_messages


def test_a_session_that_follows_a_tree_is_not_held():
    router = decoding("head=mtp k=4")
    assert told(router, (1, 2)) == []
    router.play("tree s 3,4")
    assert told(router, (3, 4, 5)) == ["1,2,3 at 11", "4 at 14", "5 at 15"]


def test_the_history_gets_the_tokens_that_were_still_held_at_the_end():
    router = decoding("head=mtp k=4")
    assert told(router, (1, 2)) == []
    router.rounds.cancel("s", router.now)
    [release] = (one for one in router.rounds.take_actions().releases if one.address == "d")
    assert release.appended[-2:] == (1, 2)
