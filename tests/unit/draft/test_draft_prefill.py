"""A draft worker prefills a prompt as soon as its session opens, unless the router defers that."""

from dataclasses import replace

import pytest
from paceline.common.types.messages import VerifierLoad
from paceline.draft.worker import DraftWorker
from paceline.drafters.choice import create_auto_drafter
from paceline.drafters.lookups.drafter import NgramDrafter
from paceline.drafters.model import ModelDrafter

from tests.unit.draft.draft_kit import INCARNATION, RecordingEngine, opening, task

PROMPT = list(range(60))


def opened(**options):
    engine = RecordingEngine()
    worker = DraftWorker(
        [create_auto_drafter(ModelDrafter(engine, step_tokens=16), NgramDrafter())], "auto", incarnation=INCARNATION
    )
    worker.open(replace(opening(tokens=PROMPT), **options), 0)
    return worker, engine


def step(worker):
    batch = worker.plan("auto", 0)
    return worker.complete(batch, worker.run(batch, lambda: 0), 0)


def test_the_prefill_runs_without_a_task_and_then_the_worker_is_idle():
    worker, engine = opened()
    for _ in range(4):
        step(worker)
    assert (engine.rows, worker.has_work("auto")) == (60, False)


def test_releasing_a_session_ends_its_prefill():
    worker, engine = opened()
    step(worker)
    worker.release("s", 1)
    step(worker)
    assert (engine.rows, engine.num_used_kv_tokens, worker.has_work("auto")) == (16, 0, False)


def test_only_a_fixed_k_waits_for_a_running_prefill():
    worker, _ = opened()
    step(worker)
    assert worker.plan("auto", 0) is not None
    assert worker.submit("r", replace(task(PROMPT, [1]), token_us=1000), 0).outcome.tokens == ()
    assert worker.submit("r", task(PROMPT, [1, 2], round_id=2), 0) is None


def ask(worker, load):
    worker.submit("r", replace(task(PROMPT, [1]), token_us=10**6, load=load), 0)
    ((_, result),) = step(worker)
    return result


@pytest.mark.parametrize("wait_us", [0, 10**6])
def test_on_a_shared_processor_a_prefill_runs_only_while_a_round_waits(wait_us):
    worker, engine = opened(defer_prefill=True)
    step(worker)
    assert (engine.rows, worker.has_work("auto")) == (0, False)
    result = ask(worker, VerifierLoad(1, 10**6, shares_processor=True, prefill_wait_us=wait_us))
    assert (result.prefill_deferred, engine.rows == 0, worker.has_work("auto")) == (not wait_us, not wait_us, False)


@pytest.mark.parametrize("load", [None, VerifierLoad(1, 10**6)])
def test_otherwise_the_first_task_starts_a_deferred_prefill_in_the_background(load):
    worker, engine = opened(defer_prefill=True)
    assert ask(worker, load).prefill_deferred
    assert (engine.rows, worker.has_work("auto")) == (0, True)
