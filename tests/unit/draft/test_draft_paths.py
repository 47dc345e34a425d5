"""Standing requests without a draft model: which paths are sent, and how often the drafter is asked."""

from dataclasses import replace

import pytest
from paceline.common.config.draft import DraftConfig
from paceline.common.types.draft_tree import Commit, Commits
from paceline.draft.assembly import OfferedDrafter, assemble, describe
from paceline.draft.worker import DraftWorker
from paceline.drafters.ahead.lookup_paths import MAX_URGENT_SEARCHES
from paceline.drafters.choice import ChoiceDrafter
from paceline.drafters.lookups.drafter import ContinuationDrafter, NgramDrafter
from paceline.drafters.lookups.history import CompletionHistory
from paceline.drafters.lookups.prediction import PredictionDrafter
from paceline.drafters.model import ModelDrafter
from paceline.speculation.draft_buffer import DraftBuffer
from paceline.v1.common_pb2 import ModelDescription

from tests.support.packed_drafts import replace_tree
from tests.support.tree_updates import updates_of
from tests.unit.draft.draft_kit import INCARNATION, CountingDrafter, RecordingEngine, opening, task

K = 4
OUTPUT = tuple(range(300, 600))
PROMPT = OUTPUT  # so that the output is a copy, and also what CountingDrafter proposes
DRAFTERS = {
    "auto": lambda: ChoiceDrafter(None, NgramDrafter()),
    "disabled model": lambda: ChoiceDrafter(ModelDrafter(RecordingEngine()), NgramDrafter()),
    "ngram": NgramDrafter,
    "continuation": lambda: ContinuationDrafter(CompletionHistory()),
    "prediction": PredictionDrafter,
    "third party": CountingDrafter,
}


class Worker:
    def __init__(self, drafter, names=("s",), **options):
        self.core = DraftWorker([drafter], drafter.name, incarnation=INCARNATION, **options)
        self.text = list(PROMPT)
        self.names = names
        self.errors = []
        self.core.open(opening("earlier", PROMPT), 0.0)
        self.run()
        self.core.release("earlier", 1, append_from=len(PROMPT), appended=OUTPUT)
        for name in names:
            self.core.open(opening(name, PROMPT, prediction=OUTPUT, defer_prefill=True), 0.0)
        self.request()

    def request(self, round_id=1, **fields):
        fields = {"tree_interval_us": 8000, "proposer_limits": (("small", 0),)} | fields
        for name in self.names:
            self.core.submit("r", replace(task(self.text, session_id=name, round_id=round_id, k=K), **fields), 0.0)

    def commit(self, tokens):
        self.core.commit(
            "r", Commits.of([Commit(name, 1, len(self.text), tokens) for name in self.names], step_us=8000), 0.0
        )
        self.text += tokens
        return self.run()

    def run(self):
        batch = self.core.plan(self.core.default, 0.0)
        outcome = self.core.run(batch, lambda: 0.0)
        self.errors += filter(None, [outcome.ahead_error])
        results = self.core.complete(batch, outcome, 0.0)
        assert not self.core.has_work(self.core.default)
        return [update for _, trees in results for update in updates_of(trees)]


@pytest.mark.parametrize("name", DRAFTERS)
def test_paths_that_arrive_one_step_late_fill_every_round(name):
    worker = Worker(DRAFTERS[name]())
    buffer = DraftBuffer(max_drafts=64, vocab_size=1000)
    updates = []
    lengths = []
    for _ in range(30):
        drafts = buffer.chain(worker.text).drafts
        for update in updates:
            replace_tree(buffer, update.id, update.tree)
        tokens = OUTPUT[len(worker.text) - len(PROMPT) :][: len(drafts) + 1]
        assert drafts == tokens[:-1]
        lengths.append(len(drafts))
        updates = worker.commit(tokens)
    assert set(lengths[10:]) == {K}


@pytest.mark.parametrize("name", ["auto", "disabled model", "ngram", "continuation", "prediction"])
def test_nothing_is_sent_without_a_match(name):
    worker = Worker(DRAFTERS[name]())
    assert not any(worker.commit([token]) for token in range(20))


def test_a_path_is_sent_again_only_if_it_can_be_extended_or_may_have_been_recalled():
    worker = Worker(PredictionDrafter(), max_ahead_outcomes=0)
    worker.request(2, max_lookup_tokens=63)
    positions = [update.tree.position for token in OUTPUT[:-8] for update in worker.commit([token])]
    assert positions == list(range(301, 530, 33))
    worker.request(3, max_lookup_tokens=63)
    assert [update.id for update in worker.run()] == [3]


@pytest.mark.parametrize(
    "fields", [{"token_us": 1000, "row_us": 990}, {"proposer_limits": ((CountingDrafter.model_id, 0),)}]
)
def test_a_path_that_would_not_be_verified_is_not_sent(fields):
    worker = Worker(CountingDrafter())
    worker.request(2, **fields)
    assert not worker.run()


def test_a_useless_drafter_is_asked_for_few_sessions_in_each_step_and_its_paths_are_dropped():
    drafter = CountingDrafter()
    worker = Worker(drafter, [str(index) for index in range(100)])
    worker.request(2, token_us=1000, row_us=300)
    sent = [worker.commit([0]) for _ in range(70)]
    assert max(map(len, drafter.batches)) == MAX_URGENT_SEARCHES
    later = drafter.batches[-50:]
    assert set(map(len, later)) == {8}  # one for each millisecond of a step
    assert {request.session_id for batch in later for request in batch} == set(worker.names)
    assert not any(sent[-10:])


def test_a_session_that_breaks_the_drafter_costs_the_others_only_one_renewal():
    drafter = CountingDrafter()
    drafter.poison = {"bad"}
    worker = Worker(drafter, ["bad", "good"])
    worker.run()
    worker.request(2)
    assert [update.session_id for update in worker.run()] == ["good"]
    assert worker.errors == [drafter.cause]


@pytest.mark.parametrize("max_ahead_outcomes", [0, 16])
def test_only_a_draft_model_needs_branches_to_announce_trees(max_ahead_outcomes):
    config = DraftConfig(drafters=("ngram", "continuation", "auto"), max_ahead_outcomes=max_ahead_outcomes)
    reader = CountingDrafter("reader")
    reader.needs_features = True
    others = [CountingDrafter(), reader, ModelDrafter(RecordingEngine())]
    offered = [*assemble(config, print), *(OfferedDrafter(drafter, ModelDescription()) for drafter in others)]
    without_trees = {entry.name for entry in describe(config, offered, INCARNATION).drafters if not entry.grows_trees}
    assert without_trees == ({"reader"} if max_ahead_outcomes else {"reader", "model"})
