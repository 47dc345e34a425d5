"""The draft worker's part in drafting ahead: when it runs, what it sends, and what it counts."""

from dataclasses import replace

import pytest
from paceline.draft.metrics import DraftMetrics
from paceline.draft.service import DraftService
from paceline.draft.sessions import LeasedSession, PendingTask
from paceline.draft.worker import DraftWorker
from paceline.drafters.model import ModelDrafter
from paceline.engine.fake.engine import FakeOptions
from paceline.telemetry.exposition import parse_samples
from paceline.types import wire
from paceline.types.facts import DraftRun
from paceline.types.messages import Candidates, Proposal
from paceline.types.params import SamplingParams, VerificationMode
from paceline.v1.draft_pb2 import DraftDescription

from tests.unit.draft.draft_kit import INCARNATION, CountingDrafter, RecordingEngine, opening, task

PROMPT = (1, 2, 3)


class Worker:
    def __init__(self, sampling=None, **options):
        self.engine = RecordingEngine(FakeOptions(vocab_size=64, eos=0))
        self.core = DraftWorker([ModelDrafter(self.engine)], "model", incarnation=INCARNATION, **options)
        for name in ("s", "other"):
            self.core.open(opening(name, PROMPT, sampling=sampling or SamplingParams(max_tokens=100)), 0.0)
        self.run_all()

    def submit(self, appended=(), *, ahead_us=10**6, used_candidate=False, **options):
        sent = replace(task(PROMPT, appended, **options), ahead_us=ahead_us, used_candidate=used_candidate)
        return self.core.submit("r", wire.from_draft_task(wire.to_draft_task(sent)), 0.0)

    def run(self, meanwhile=lambda: None):
        batch = self.core.plan("model", 0.0)
        meanwhile()
        results = self.core.complete(batch, self.core.run(batch, lambda: 0.0), 0.0)
        self.core.check_integrity()
        return [result for _, result in results]

    def run_all(self):
        results = []
        while self.core.has_work("model"):
            results += self.run()
        return results

    def candidates(self):
        self.submit()
        proposal, result = self.run_all()
        assert result.fence == proposal.fence
        return result.outcome.by_outcome


def test_candidates_survive_the_wire():
    worker = Worker()
    worker.submit()
    _, result = worker.run_all()
    decoded = wire.from_draft_result(wire.to_draft_result(result)).outcome.by_outcome
    assert decoded.keys() == result.outcome.by_outcome.keys() != set()
    for outcome, (proposal, _) in result.outcome.by_outcome.items():
        assert decoded[outcome].proposal.confidence == pytest.approx(proposal.confidence)
        assert replace(decoded[outcome].proposal, confidence=proposal.confidence) == proposal


def test_a_used_candidate_gets_no_response_but_is_drafted_ahead_from():
    worker = Worker()
    outcome, candidate = next(iter(worker.candidates().items()))
    assert worker.submit(outcome, round_id=2, used_candidate=True) is None
    (result,) = worker.run_all()
    assert result.fence.round_id == 2
    assert all(key[:-1] == candidate.proposal.tokens[: len(key) - 1] for key in result.outcome.by_outcome)


def test_a_candidate_that_the_router_has_not_received_is_returned_at_once_and_again_on_a_retry():
    worker = Worker()
    outcome, candidate = next(iter(worker.candidates().items()))
    for _ in range(2):
        assert worker.submit(outcome, round_id=2, k=2).outcome == candidate.proposal.prefix(2)


def test_a_real_request_interrupts_after_one_step_and_goes_first():
    worker = Worker()
    worker.submit()
    worker.run()
    num_steps = len(worker.engine.plans)
    assert not worker.run(meanwhile=lambda: worker.submit(session_id="other", ahead_us=0))
    assert len(worker.engine.plans) - num_steps == 2, "predicting the outcomes, and one step of the branches"
    first, second = worker.run_all()
    assert (first.fence.session_id, second.fence.session_id) == ("other", "s")
    assert isinstance(second.outcome, Candidates)


@pytest.mark.parametrize("event", ["miss", "release", "reopen"])
def test_candidates_that_are_overtaken_are_not_sent(event):
    worker = Worker()
    worker.submit(k=1)
    worker.run()
    events = {
        "miss": lambda: worker.submit((63, 63, 63), round_id=2, ahead_us=0),
        "release": lambda: worker.core.release("s", 1),
        "reopen": lambda: worker.core.open(opening("s", PROMPT, lease_epoch=2), 0.0),
    }
    results = worker.run(meanwhile=events[event]) + worker.run_all()
    assert [result.fence.round_id for result in results] == ([2] if event == "miss" else [])


@pytest.mark.parametrize(
    ("options", "ahead_us"),
    [
        ({}, 0),
        ({"max_ahead_outcomes": 0}, 10**6),
        ({"sampling": SamplingParams(max_tokens=100, verification_mode=VerificationMode.REJECTION)}, 10**6),
    ],
    ids=["not asked", "disabled", "rejection mode"],
)
def test_only_the_proposal_is_sent(options, ahead_us):
    worker = Worker(**options)
    worker.submit(ahead_us=ahead_us)
    (result,) = worker.run_all()
    assert len(result.outcome.tokens) == 4


async def test_a_learned_versions_candidates_are_counted_under_its_drafters_name():
    worker = Worker().core
    metrics = DraftMetrics(worker)
    DraftService(worker, DraftDescription(), observe=metrics.run_ended)
    pending = PendingTask(LeasedSession(opening(), "auto", 0), task((1, 2, 3)), "r", 0, 4)
    worker.on_candidate_used(CountingDrafter("auto@learned-1"), pending, Proposal((1, 2)))
    assert '"auto"} 2' in metrics.text()


def test_drafting_ahead_is_not_counted_as_demand():
    metrics = DraftMetrics(Worker().core)
    metrics.run_ended(DraftRun("model", "small", 0, 2 * 10**9, (), ahead=True, candidates=5))
    samples = {name: value for name, _, value in parse_samples(metrics.text())}
    assert (samples["paceline_draft_run_seconds_sum"], samples["paceline_draft_run_seconds_count"]) == (0, 0)
    assert (samples["paceline_draft_ahead_seconds_total"], samples["paceline_draft_ahead_candidates_total"]) == (2, 5)
