"""Duplicate, late and superseding rounds, and steps shared between routers."""

from dataclasses import replace

import pytest
from paceline.common.types.messages import (
    Resync,
    ResyncReason,
)

from tests.unit.verifier.expected_outputs import EXPECTED, S1, WRONG
from tests.unit.verifier.verifier_kit import (
    make_verifier,
    opening,
    run_step,
    task,
    verdict_of,
)


def test_a_repeated_round_gets_one_result_while_running_and_another_afterwards() -> None:
    verifier, engine = make_verifier()
    verifier.open(S1, 0.0)
    assert verifier.submit("r1", task(S1), 0.0) is None
    assert verifier.submit("r1", task(S1), 0.0) is None
    plan = verifier.plan(0.0)
    assert plan is not None
    assert verifier.submit("r1", task(S1), 0.0) is None
    [result] = verifier.complete(plan, engine.step(plan), 0.0).results
    again = verifier.submit("r1", task(S1), 0.0)
    assert again is not None
    assert again.outcome == result.outcome
    assert verifier.plan(0.0) is None


def test_a_newer_round_replaces_a_waiting_one() -> None:
    verifier, engine = make_verifier()
    verifier.open(S1, 0.0)
    verifier.submit("r1", task(S1, drafts=WRONG[:2], round_id=1), 0.0)
    assert verifier.submit("r1", task(S1, drafts=EXPECTED[:2], round_id=2), 0.0) is None
    old = verifier.submit("r1", task(S1, round_id=1), 0.0)
    assert old is not None
    assert old.outcome == Resync(ResyncReason.OLD_ROUND, 3)
    (result,) = run_step(verifier, engine)
    assert (result.fence.round_id, verdict_of([result]).accepted) == (2, 2)


def test_a_newer_round_replaces_one_that_is_still_prefilling() -> None:
    verifier, engine = make_verifier(step_tokens=2)
    verifier.open(S1, 0.0)
    verifier.submit("r1", task(S1), 0.0)
    plan = verifier.plan(0.0)
    assert plan is not None
    assert verifier.submit("r1", task(S1, round_id=2), 0.0) is None
    verifier.complete(plan, engine.step(plan), 0.0)
    verifier.check_integrity()
    (result,) = run_step(verifier, engine)
    assert result.fence.round_id == 2


def test_a_newer_round_during_the_sampling_step_gets_a_resync() -> None:
    verifier, engine = make_verifier()
    verifier.open(S1, 0.0)
    verifier.submit("r1", task(S1), 0.0)
    plan = verifier.plan(0.0)
    assert plan is not None
    newer = verifier.submit("r1", task(S1, round_id=2), 0.0)
    assert newer is not None
    assert newer.outcome == Resync(ResyncReason.PREFIX_MISMATCH, 3)
    assert verifier.complete(plan, engine.step(plan), 0.0).results


@pytest.mark.parametrize(
    ("router", "sent", "reason", "known"),
    [
        ("r1", task(opening("other")), ResyncReason.UNKNOWN_SESSION, 0),
        ("r1", task(S1, incarnation="inc-0"), ResyncReason.OTHER_INCARNATION, 3),
        ("r1", task(opening("other"), incarnation="inc-0"), ResyncReason.OTHER_INCARNATION, 0),
        ("r2", task(S1), ResyncReason.STALE_LEASE, 3),
        ("r1", task(replace(S1, lease_epoch=0)), ResyncReason.STALE_LEASE, 3),
        ("r1", task(replace(S1, lease_epoch=2)), ResyncReason.UNKNOWN_SESSION, 0),
        ("r1", task(S1, (9,)), ResyncReason.PREFIX_MISMATCH, 3),
    ],
)
def test_a_fence_mismatch_is_returned_at_once(router: str, sent: object, reason: ResyncReason, known: int) -> None:
    verifier, _ = make_verifier()
    verifier.open(S1, 0.0)
    immediate = verifier.submit(router, sent, 0.0)  # type: ignore[arg-type]
    assert immediate is not None
    assert immediate.outcome == Resync(reason, known)
    assert verifier.num_waiting_rounds == 0


def test_rounds_of_all_routers_share_a_step_and_a_full_step_is_fair() -> None:
    verifier, engine = make_verifier(step_tokens=4)
    sources = [opening(f"s{i}", tokens=(i,), router_id="busy" if i < 6 else "quiet") for i in range(8)]
    for source in sources:
        verifier.open(source, 0.0)
        verifier.submit(source.router_id, task(source), 0.0)
    first = {result.fence.session_id: result for _ in range(2) for result in run_step(verifier, engine)}
    for source in sources:
        committed = verdict_of([first[source.session_id]]).tokens
        verifier.submit(source.router_id, task(source, committed, round_id=2), 0.0)
    run_step(verifier, engine)
    run_step(verifier, engine)
    served = [[piece.session_id for piece in plan.slices] for plan in engine.plans]
    assert served[2:] == [["s0", "s6", "s1", "s7"], ["s2", "s3", "s4", "s5"]]
    assert verifier.plan(0.0) is None
