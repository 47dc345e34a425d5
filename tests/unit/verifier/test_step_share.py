"""A heavy tenant's rows are limited only beside a light tenant, and only as far as they lengthen the step."""

from collections import Counter
from dataclasses import replace

import pytest
from paceline.verifier.native.step_share import MAX_LIGHT_ROWS, MIN_HEAVY_ROWS

from tests.unit.verifier.verifier_kit import STEP_S, ScriptedEngine, make_verifier, opening, task

NUM_STEPS = 12


def run(tenant_of_last, row_s, **limits):
    """Decode 61 sessions. Return the rows of the last step, and the steps of each session."""
    verifier, engine = make_verifier(ScriptedEngine(kv_tokens=16384), **limits)
    for index, tenant in enumerate([*["heavy"] * 60, tenant_of_last]):
        source = opening(str(index), (1,), tenant=tenant, max_tokens=40)
        verifier.open(source, 0)
        verifier.submit("r1", replace(task(source), credit=64), 0)
    now = 0.0
    for _ in range(2 * NUM_STEPS):
        plan = verifier.plan(now)
        now += STEP_S + row_s * plan.rows
        verifier.complete(plan, engine.step(plan), now)
        verifier.check_integrity()
    return plan.rows, Counter(piece.session_id for plan in engine.plans[-NUM_STEPS:] for piece in plan.slices)


def test_a_light_tenant_is_in_every_step_and_steps_take_at_most_twice_as_long():
    rows, steps = run("light", STEP_S / 30)
    assert 25 <= rows <= 30
    assert steps.pop("60") == NUM_STEPS
    assert len(steps) == 60


@pytest.mark.parametrize(
    ("tenant", "row_s", "max_itl_s"), [("heavy", STEP_S / 30, 0), ("light", 0, 0), ("light", STEP_S / 30, 10)]
)
def test_a_lone_tenant_cheap_rows_or_a_high_latency_target_fill_the_step(tenant, row_s, max_itl_s):
    assert run(tenant, row_s, max_itl_s=max_itl_s)[0] == 61


@pytest.mark.parametrize(("tenant_of_last", "num_rows"), [("light", 1 + MIN_HEAVY_ROWS), ("heavy", 61)])
def test_a_running_batch_notices_a_tenant_that_is_light_only_after_its_prefill(tenant_of_last, num_rows):
    verifier, engine = make_verifier(ScriptedEngine(kv_tokens=16384))
    sources = [opening(str(index), (1,), tenant="heavy", max_tokens=40) for index in range(60)]
    sources.append(opening("last", (1,) * (MAX_LIGHT_ROWS + 4), tenant=tenant_of_last, max_tokens=40))
    for source in sources:
        verifier.open(source, 0)
        verifier.submit("r1", replace(task(source), credit=64), 0)
    following = None
    for step in range(NUM_STEPS):
        plan = following or verifier.plan(step)
        result = engine.step(plan)
        follow_up = verifier.follow_up()
        following = follow_up and follow_up.plan(result)
        verifier.complete(plan, result, step + 1, following)
        verifier.check_integrity()
    assert plan.rows == num_rows
    assert "last" in [piece.session_id for piece in plan.slices]
