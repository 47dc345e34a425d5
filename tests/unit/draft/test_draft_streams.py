"""A streamed draft grows chunk by chunk, and ends with the session's next task."""

from dataclasses import replace

import pytest
from paceline.draft.worker import DraftWorker
from paceline.drafters.choice import ChoiceDrafter
from paceline.drafters.model import ModelDrafter
from paceline.drafters.ngram import NgramDrafter
from paceline.engine.fake.engine import FakeOptions
from paceline.types import wire
from paceline.types.params import SamplingParams

from tests.unit.draft.draft_kit import INCARNATION, RecordingEngine, opening, task

PROMPT = (1, 2, 3)


@pytest.fixture(params=["model", "auto"])
def worker(request):
    model = ModelDrafter(RecordingEngine(FakeOptions(vocab_size=64, eos=0)))
    core = DraftWorker([ChoiceDrafter(model, NgramDrafter())], request.param, incarnation=INCARNATION)
    core.open(opening("s", PROMPT, sampling=SamplingParams(max_tokens=100)), 0.0)
    return core


def submit(worker, round_id, appended=(), **changes):
    sent = replace(task(PROMPT, appended, round_id=round_id), **changes)
    assert worker.submit("r", wire.from_draft_task(wire.to_draft_task(sent)), 0.0) is None


def results(worker):
    while batch := worker.plan("auto", 0.0):
        for _, result in worker.complete(batch, worker.run(batch, lambda: 0.0), 0.0):
            worker.check_integrity()
            yield wire.from_draft_result(wire.to_draft_result(result))


def test_chunks_add_up_to_the_whole_draft(worker):
    submit(worker, 1, max_draft_tokens=7)
    [whole] = [result.outcome.tokens for result in results(worker)]
    submit(worker, 2, max_streamed_tokens=7)
    chunks = [(result.outcome.tokens, result.continues) for result in results(worker)]
    assert chunks == [(whole[:2], True), (whole[:4], True), (whole[:6], True), (whole, False)]


@pytest.mark.parametrize("streams", [True, False])
def test_only_a_stream_catches_up_with_a_text_that_is_far_ahead(worker, streams):
    submit(worker, 1, tuple(range(10, 60)), token_us=10**6, max_streamed_tokens=32 * streams)
    first = next(results(worker))
    assert (bool(first.outcome.tokens), first.prefill_deferred) == (streams, not streams)


def test_the_next_task_ends_a_stream(worker):
    submit(worker, 1, max_streamed_tokens=32)
    assert next(results(worker)).continues
    submit(worker, 2, (9,), max_draft_tokens=3)
    assert [(result.fence.round_id, len(result.outcome.tokens)) for result in results(worker)] == [(2, 3)]


def test_a_release_ends_a_stream(worker):
    submit(worker, 1, max_streamed_tokens=32)
    assert worker.release("s", next(results(worker)).fence.lease_epoch)
    assert not list(results(worker))
