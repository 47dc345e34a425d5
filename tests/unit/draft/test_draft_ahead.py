"""The draft worker's part in drafting ahead: when it runs, what it sends, and what it counts."""

from dataclasses import replace

import pytest
from paceline.common.types import wire
from paceline.common.types.draft_tree import Commit, Commits, Trees
from paceline.common.types.facts import DraftRun
from paceline.common.types.messages import Proposal, ResyncReason
from paceline.common.types.params import SamplingParams, VerificationMode
from paceline.draft.metrics import DraftMetrics
from paceline.draft.worker import AHEAD_TTL_S, DraftWorker
from paceline.drafters.choice import ChoiceDrafter
from paceline.drafters.lookups.drafter import NgramDrafter
from paceline.drafters.model import IDLE_S, STEP_TOKENS, ModelDrafter
from paceline.engine.fake.engine import FakeOptions
from paceline.speculation.tree_timing import TreeSchedule
from paceline.telemetry.exposition import parse_samples

from tests.support.tree_updates import TreeUpdate, updates_of
from tests.support.waiting import bounded, until
from tests.unit.draft.draft_kit import INCARNATION, RecordingEngine, opening, task
from tests.unit.draft.draft_service_kit import batch, served
from tests.unit.draft.tree_kit import MAX_RUNS, paths_of

PROMPT = (1, 2, 3)
OPTIONS = FakeOptions(vocab_size=64, eos=0)
GREEDY = SamplingParams(temperature=0, max_tokens=100)
STEP_S = 0.001
INTERVAL_US = 8000


class Worker:
    """Time advances only with the draft model's steps, and with ``waited_s``."""

    def __init__(self, sampling=GREEDY, default="auto", model=OPTIONS, kv_tokens=4096, **options):
        self.engine = RecordingEngine(model, kv_tokens=kv_tokens, step_s=STEP_S)
        self.engine.curve = ((1, STEP_S), (128, STEP_S))
        drafters = [ChoiceDrafter(ModelDrafter(self.engine), NgramDrafter()), NgramDrafter()]
        self.core = DraftWorker(drafters, default, incarnation=INCARNATION, **options)
        self.needed_s = 0.0
        self.waited_s = 0.0
        for name in ("other", "s"):
            self.core.open(opening(name, PROMPT, sampling=sampling), 0.0)
        self.run_all()

    def now(self):
        return self.waited_s + STEP_S * len(self.engine.plans)

    def submit(self, appended=(), *, interval_us=INTERVAL_US, **options):
        sent = replace(task(PROMPT, appended, **options), tree_interval_us=interval_us)
        return self.core.submit("r", wire.from_draft_task(wire.to_draft_task(sent)), self.now())

    def commit(self, tokens, *, position=3, session_id="s", epoch=1, router="r", **times):
        commits = Commits.of([Commit(session_id, epoch, position, tokens)], step_us=INTERVAL_US, **times)
        self.core.commit(router, commits, self.now())

    def run(self, meanwhile=lambda: None):
        planned = self.core.plan("auto", self.now())
        meanwhile()
        outcome = self.core.run(planned, self.now)
        self.needed_s += outcome.ahead.needed_s
        results = self.core.complete(planned, outcome, self.now())
        self.core.check_integrity()
        assert all(router == "r" for router, _ in results)
        return [one for _, result in results for one in (updates_of(result) if isinstance(result, Trees) else [result])]

    def run_all(self):
        results = []
        for _ in range(MAX_RUNS):
            if not self.core.has_work("auto"):
                return results
            results += self.run()
        raise AssertionError("the lane never went idle")


def following(**options):
    worker = Worker(**options)
    worker.submit()
    worker.run_all()
    return worker


@pytest.mark.parametrize("drafter", ["auto", "model"])
def test_a_standing_request_is_answered_at_once_and_then_with_trees(drafter):
    worker = Worker(default=drafter)
    reply = worker.submit(round_id=7)
    assert reply.outcome.tokens == ()
    assert worker.submit(round_id=7) == reply
    worker.run_all()
    worker.commit([4, 5])
    update = worker.run_all()[-1]
    assert (update.session_id, update.lease_epoch, update.id, update.tree.position) == ("s", 1, 7, 5)
    trunk = paths_of(update.tree)[0]
    worker.submit((4, 5), round_id=8, k=len(trunk), interval_us=0)
    assert [result.outcome.tokens for result in worker.run_all()] == [trunk]


def test_a_renewal_sets_the_limits_and_the_id_of_later_trees():
    worker = following()
    worker.submit((4,), round_id=2, k=2)
    assert {(update.id, update.tree.proposers[0].max_draft_tokens) for update in worker.run_all()} == {(2, 2)}


def test_a_tree_leaves_as_late_as_still_reaches_the_next_step():
    worker = Worker(model=replace(OPTIONS, spread=100.0))  # so confident that its tree keeps growing
    worker.submit()
    worker.commit([4], ended_us=10**6, draft_round_trip_us=2500)
    (update,) = worker.run()
    assert update.echo_us == 10**6 + 5000
    (update,) = worker.run()
    assert update.echo_us == 10**6 + 5000 + INTERVAL_US, "one tree per step, even without commits"


@pytest.mark.parametrize(
    ("tokens", "fields", "num_appended"),
    [
        pytest.param([6], {"position": 5}, 1, id="next"),
        pytest.param([4, 5, 6], {}, 1, id="overlap"),
        pytest.param([4, 5], {}, 0, id="duplicate"),
        pytest.param([4], {}, 0, id="old"),
        pytest.param([9], {"position": 6}, 0, id="gap"),
        pytest.param([4, 9, 9], {}, 0, id="conflict"),
        pytest.param([9] * 99, {"position": 5}, 0, id="beyond max_tokens"),
        pytest.param([9], {"position": 5, "epoch": 0}, 0, id="old lease"),
        pytest.param([9], {"position": 5, "epoch": 2}, 0, id="unknown lease"),
        pytest.param([9], {"position": 5, "router": "another"}, 0, id="another router"),
        pytest.param([9], {"position": 5, "session_id": "unknown"}, 0, id="unknown session"),
    ],
)
def test_only_commits_that_continue_the_text_count_and_the_next_task_fills_the_rest(tokens, fields, num_appended):
    worker = following()
    worker.commit([4, 5])
    worker.commit(tokens, **fields)
    assert worker.run_all()[-1].tree.position == 5 + num_appended
    assert isinstance(worker.submit((4, 5, 6, 7), round_id=2).outcome, Proposal)
    assert worker.run_all()[-1].tree.position == 7


def test_the_next_task_exposes_a_wrong_commit():
    worker = following()
    worker.commit([9])
    assert worker.submit((4, 5), round_id=2).outcome.reason is ResyncReason.PREFIX_MISMATCH


@pytest.mark.parametrize(("committed_s", "is_kept"), [(AHEAD_TTL_S - 0.1, True), (AHEAD_TTL_S + 0.1, False)])
def test_commits_keep_a_session_from_expiring_only_while_its_request_stands(committed_s, is_kept):
    core = following(session_ttl_s=10.0).core
    core.commit("r", Commits.of([Commit("s", 1, 3, [4])]), committed_s)
    assert core.expire(11.0) == 2 - is_kept
    assert core.release("s", 1) == is_kept


def test_a_standing_request_expires_despite_commits_and_returns_with_a_renewal():
    worker = following()
    for position, is_served in ((3, True), (4, False)):
        worker.waited_s += 0.6 * AHEAD_TTL_S
        worker.commit([4], position=position)
        assert bool(worker.run_all()) == is_served
    worker.submit((4, 4), round_id=2)
    assert paths_of(worker.run_all()[-1].tree)


def test_a_standing_request_outlasts_the_rare_renewals_of_a_slow_verifier():
    worker = Worker()
    worker.submit(interval_us=10**6)
    worker.waited_s = 40.0
    worker.commit([4])
    assert paths_of(worker.run_all()[-1].tree)


def test_an_expired_request_frees_its_branches():
    worker = Worker()
    held = worker.engine.num_used_kv_tokens
    worker.submit()
    worker.run_all()
    assert worker.engine.num_used_kv_tokens > held
    assert worker.core.expire(AHEAD_TTL_S + 1) == 0
    assert not worker.run_all()
    assert worker.engine.num_used_kv_tokens == held


@pytest.mark.parametrize("activity", ["none", "tasks", "commits"])
def test_only_an_idle_session_loses_its_kv_cache_to_anothers_tree(activity):
    worker = Worker(kv_tokens=64)
    worker.submit(session_id="other", interval_us=10**6)
    worker.run_all()
    worker.waited_s = IDLE_S + 1
    if activity == "tasks":
        worker.submit(session_id="other", round_id=2, interval_us=0)
    elif activity == "commits":
        worker.commit([4], session_id="other")
    worker.run_all()
    worker.submit()
    has_tree = any(update.session_id == "s" and paths_of(update.tree) for update in worker.run_all())
    assert has_tree == (activity == "none")
    assert bool(worker.engine.held("other")) != has_tree


def test_delayed_commits_leave_less_time_for_the_tree():
    def after(ended_us, delay_s, previous=None):
        commits = Commits.of([], ended_us, INTERVAL_US, draft_round_trip_us=3000)
        return TreeSchedule.after(commits, 50 + ended_us / 1e6 + delay_s, previous)

    first = after(1000, 0.0)
    assert after(9000, 0.002, first).due_s - first.due_s == pytest.approx(0.0082)
    assert after(9000, 7.0, first) == after(9000, 7.0), "another verifier has another clock"


def test_a_round_that_waits_interrupts_after_one_step_and_goes_first():
    worker = Worker()
    worker.submit()
    num_steps = len(worker.engine.plans)
    worker.run(meanwhile=lambda: worker.submit(session_id="other", interval_us=0))
    assert len(worker.engine.plans) - num_steps == 1
    first, *later = worker.run_all()
    assert first.fence.session_id == "other"
    assert {update.session_id for update in later} == {"s"}


@pytest.mark.parametrize("event", ["task", "no drafts", "renewal without drafts", "release", "reopen", "disconnect"])
def test_no_tree_is_sent_after_the_standing_request_has_ended(event):
    worker = Worker()
    worker.submit(interval_us=1)
    events = {
        "task": lambda: worker.submit(round_id=2, interval_us=0),
        "no drafts": lambda: worker.submit(round_id=2, k=0, interval_us=0),
        "renewal without drafts": lambda: worker.submit(round_id=2, k=0),
        "release": lambda: worker.core.release("s", 1),
        "reopen": lambda: worker.core.open(opening("s", PROMPT, lease_epoch=2), 0.0),
        "disconnect": lambda: worker.core.drop_router("r"),
    }
    results = worker.run(meanwhile=events[event])
    worker.commit([4])
    assert not any(isinstance(result, TreeUpdate) for result in results + worker.run_all())
    worker.core.drop_router("r")
    worker.run_all()
    assert worker.engine.num_used_kv_tokens == 0


def test_a_tree_of_the_old_lease_is_not_sent_under_the_new_one():
    worker = Worker()
    worker.submit(interval_us=1)

    def reopen():
        worker.core.open(opening("s", PROMPT, lease_epoch=2), 0.0)
        worker.submit((4,), epoch=2)

    updates = worker.run(meanwhile=reopen) + worker.run_all()
    assert {(update.lease_epoch, update.tree.position) for update in updates} == {(2, 4)}


@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"max_ahead_outcomes": 0}, id="disabled"),
        pytest.param({"sampling": SamplingParams(verification_mode=VerificationMode.REJECTION)}, id="rejection mode"),
    ],
)
def test_a_standing_request_that_cannot_be_served_costs_no_work(options):
    worker = Worker(**options)
    assert worker.submit().outcome.tokens == ()
    worker.commit([4])
    assert not worker.core.has_work("auto")


@pytest.mark.parametrize(
    ("options", "tokens"),
    [
        pytest.param({"kv_tokens": 64}, [4], id="full KV cache"),
        pytest.param({"kv_tokens": 128}, [4] * 70, id="outgrown KV cache"),
        pytest.param({"sampling": replace(GREEDY, max_tokens=3)}, [4, 5], id="end of the output"),
        pytest.param({}, [64], id="unknown token"),
    ],
)
def test_the_lane_goes_idle_if_nothing_can_grow(options, tokens):
    worker = following(**options)
    num_steps = len(worker.engine.plans)
    worker.commit(tokens)
    assert not any(paths_of(update.tree) for update in worker.run_all())
    assert len(worker.engine.plans) == num_steps


def test_trees_catch_up_with_a_text_that_is_far_ahead():
    worker = following()
    worker.commit(range(10, 60))
    tree = worker.run_all()[-1].tree
    assert tree.position == 53
    assert paths_of(tree)


@pytest.mark.parametrize("was_followed", [False, True])
def test_a_model_that_has_fallen_behind_catches_up_in_bounded_steps(was_followed):
    worker = Worker()
    sampling = replace(GREEDY, max_tokens=1000)
    worker.core.open(opening("s", PROMPT, sampling=sampling, lease_epoch=2, defer_prefill=True), 0.0)
    if was_followed:
        worker.submit(epoch=2)
        worker.run_all()
        worker.submit(epoch=2, round_id=2, k=0, interval_us=0)
    worker.submit([*range(50)] * 8, epoch=2, round_id=3)
    num_rows = worker.engine.rows
    (update,) = worker.run()
    assert worker.engine.rows - num_rows <= STEP_TOKENS
    assert not paths_of(update.tree)
    assert paths_of(worker.run_all()[-1].tree)
    assert max(plan.rows for plan in worker.engine.plans) <= STEP_TOKENS


def test_a_broken_engine_fails_the_run_and_trees_resume_once_it_recovers():
    worker = Worker()
    worker.submit(interval_us=1)
    worker.run()
    worker.engine.broken = True
    planned = worker.core.plan("auto", worker.now())
    with pytest.raises(RuntimeError, match="the engine broke"):
        worker.core.run(planned, worker.now)
    assert not worker.core.complete(planned, None, worker.now())
    worker.engine.broken = False
    worker.commit([4])
    assert paths_of(worker.run_all()[-1].tree)


async def test_the_service_follows_commits_survives_malformed_ones_and_counts_under_the_drafters_name(caplog):
    drafter = ModelDrafter(RecordingEngine(OPTIONS))
    drafter.name = "model@learned-1"
    runs = []
    async with served(drafter, observe=runs.append) as cluster:
        await cluster.open(opening("s", PROMPT, sampling=GREEDY))
        stream = cluster.rounds()
        message = batch(replace(task(PROMPT), tree_interval_us=10**6))  # so that it outlasts any stall
        message.commits.add(session_ids=["s"])
        await stream.write(message)
        await stream.write(wire.to_draft_batch("r", [Commits.of([Commit("s", 1, 3, [4, 5])], step_us=INTERVAL_US)]))

        async def has_followed():
            batches = wire.read_trees(await bounded(stream.read()), pytest.fail)
            updates = [update for trees in batches for update in updates_of(trees)]
            return any(update.tree.position == 5 and paths_of(update.tree) for update in updates)

        await until(has_followed, "a tree after the commit")
    assert "malformed commits" in caplog.text
    assert {(run.drafter, run.ahead) for run in runs} == {("model", True)}
    assert any(run.num_nodes for run in runs)


def test_demand_is_one_step_for_each_committed_token():
    worker = following()
    assert worker.needed_s == 0
    worker.commit([4, 5, 6])
    worker.run_all()
    assert worker.needed_s == pytest.approx(3 * STEP_S)


@pytest.mark.parametrize(("needed_s", "demand_s"), [(0.0, 0.0), (0.5, 0.5), (3.0, 2.0)])
def test_only_the_needed_part_of_drafting_ahead_is_counted_as_demand(needed_s, demand_s):
    metrics = DraftMetrics(DraftWorker([ModelDrafter(RecordingEngine())], "model", incarnation=INCARNATION))
    metrics.run_ended(DraftRun("model", "small", 0, 2 * 10**9, (), ahead=True, num_branches=5, needed_s=needed_s))
    samples = {name: value for name, _, value in parse_samples(metrics.text())}
    assert samples["paceline_draft_run_seconds_sum"] == demand_s
    assert samples["paceline_draft_run_seconds_count"] == bool(demand_s)
    assert samples["paceline_draft_ahead_seconds_total"] == 2 - demand_s
    assert samples["paceline_draft_ahead_candidates_total"] == 5
