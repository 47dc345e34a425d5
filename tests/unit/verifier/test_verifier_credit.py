"""A verifier decodes on credit, uses buffered drafts, and overlaps steps, all without changing the output."""

import random
from collections import Counter
from dataclasses import replace

import pytest
from paceline.common.types.messages import MAX_CREDIT, ResyncReason, StepReport, Trace, round_trace
from paceline.verifier.streams import VerdictStreams

from tests.support.packed_drafts import path_after
from tests.support.tree_updates import trees_of
from tests.unit.verifier.verifier_kit import (
    ScriptedEngine,
    make_verifier,
    opening,
    paths,
    plain,
    run_step,
    task,
    tree,
    verdict_of,
)

SOURCE = opening(max_tokens=40)
OUTPUT = plain(SOURCE)[0]


def started(credit, source=SOURCE, engine=None, **changes):
    verifier, engine = make_verifier(engine)
    verifier.open(source, 0)
    verifier.submit("r1", replace(task(source), credit=credit, **changes), 0)
    return verifier, engine


def update(credit, drafts=(), source=SOURCE):
    return replace(task(source, (), drafts), credit=credit, is_update=True)


def run_until_idle(verifier, engine):
    results = []
    while verifier.num_waiting_rounds:
        results += run_step(verifier, engine)
    return results


def test_rounds_on_credit_have_the_fences_that_their_tasks_would_have():
    results = run_until_idle(*started(3))
    first, second, last = (task(SOURCE, OUTPUT[:n], round_id=n + 1).fence for n in range(3))
    assert [result.fence for result in results] == [first, replace(second, prefix_digest=b""), last]
    assert [result.continues for result in results] == [True, True, False]


def test_the_verifier_caps_the_credit():
    results = run_until_idle(*started(10_000, opening(max_tokens=300), ScriptedEngine(context_length=512)))
    assert len(results) == MAX_CREDIT


@pytest.mark.parametrize(("credit", "further_rounds"), [(1, 1), (9, 8)])
def test_an_update_recalls_or_renews_the_credit(credit, further_rounds):
    verifier, engine = started(4)
    run_step(verifier, engine)
    assert verifier.submit("r1", update(credit), 0) is None
    assert len(run_until_idle(verifier, engine)) == further_rounds


@pytest.mark.parametrize(("router", "epoch"), [("r2", 1), ("r1", 2)])
def test_only_the_lease_holder_can_update(router, epoch):
    verifier, engine = started(2)
    verifier.submit(router, update(9, source=replace(SOURCE, lease_epoch=epoch)), 0)
    assert len(run_until_idle(verifier, engine)) == 2


def test_an_update_neither_restarts_a_session_nor_applies_to_its_next_task():
    verifier, engine = started(2)
    run_until_idle(verifier, engine)
    verifier.submit("r1", update(9), 0)
    assert not verifier.num_waiting_rounds
    verifier.submit("r1", task(SOURCE, OUTPUT[:2], round_id=3), 0)
    verifier.submit("r1", update(9, OUTPUT[:8]), 0)
    assert verdict_of(run_until_idle(verifier, engine)).tokens == OUTPUT[2:3]


@pytest.mark.parametrize(("second", "verified"), [(OUTPUT[1], 3), ((OUTPUT[1] + 1) % 11, 0)])
def test_a_path_joins_the_next_step_if_it_still_fits(second, verified):
    verifier, engine = started(9)
    run_step(verifier, engine)
    run_step(verifier, engine)
    verifier.receive_trees("r1", trees_of([tree(SOURCE, paths((OUTPUT[0], second, *OUTPUT[2:5])))]), 0)
    verdict = verdict_of(run_step(verifier, engine))
    assert (verdict.verify_len, verdict.tokens) == (verified, OUTPUT[2 : 3 + verified])


def test_an_update_renews_the_credit_but_its_drafts_are_ignored():
    verifier, engine = started(2)
    run_step(verifier, engine)
    assert verifier.submit("r1", update(5, OUTPUT[:8]), 0) is None
    assert [result.outcome.verify_len for result in run_until_idle(verifier, engine)] == [0] * 4


def test_rounds_on_credit_are_traced_under_the_routers_round_spans():
    request = Trace(f"00-{1:032x}-{2:016x}-01")
    verifier, engine = started(3, trace=round_trace(request, 1), round_spans=True)
    for round_id in (1, 2, 3):
        plan = verifier.plan(0)
        [part] = verifier.complete(plan, engine.step(plan), 0).parts
        assert part.trace == round_trace(request, round_id)


def test_an_unsampled_request_has_no_trace_parts():
    verifier, engine = started(3, trace=Trace(f"00-{1:032x}-{2:016x}-00"))
    plan = verifier.plan(0)
    assert not verifier.complete(plan, engine.step(plan), 0).parts


def test_only_the_ending_has_a_digest():
    _, *middle, last = run_until_idle(*started(64))
    assert {result.fence.prefix_digest for result in middle} == {b""}
    assert last.fence == task(SOURCE, OUTPUT[:39], round_id=40).fence


def test_repeats_of_rounds_without_digests_are_recognised():
    verifier, engine = started(9)
    run_step(verifier, engine)
    [second] = run_step(verifier, engine)
    assert verifier.submit("r1", task(SOURCE, OUTPUT[:2], round_id=3), 0) is None
    assert verifier.submit("r1", task(SOURCE, OUTPUT[:1], round_id=2), 0).outcome == second.outcome
    assert verifier.submit("r1", task(SOURCE, [99], round_id=2), 0).outcome.reason is ResyncReason.OLD_ROUND


@pytest.mark.parametrize(("routers_text", "further_rounds"), [(OUTPUT[:1], 7), ((99,), 1), (OUTPUT[:5], 1)])
def test_a_renewal_with_another_text_ends_the_credit(routers_text, further_rounds):
    verifier, engine = started(6)
    for _ in range(3):
        run_step(verifier, engine)
    renewal = replace(task(SOURCE, routers_text, round_id=2), credit=9, is_update=True)
    verifier.submit("r1", renewal, 0)
    assert len(run_until_idle(verifier, engine)) == further_rounds


@pytest.mark.parametrize(("step_tokens", "rows"), [(2, [1, 1]), (6, [1, 5]), (8, [3, 5]), (64, [5, 5])])
def test_a_batch_runs_on_without_the_scheduler_and_the_likeliest_drafts_fill_its_budget(step_tokens, rows):
    verifier, engine = make_verifier(ScriptedEngine(context_length=512), step_tokens=step_tokens)
    sources = {confidence: opening(str(confidence), (1,), max_tokens=400) for confidence in (0.5, 0.9)}
    text = plain(sources[0.5], 512)[0]
    for source in sources.values():
        verifier.open(source, 0)
        verifier.submit("r1", replace(task(source), credit=MAX_CREDIT), 0)
    plan = verifier.plan(0)
    for _ in range(70):  # beyond the KV pages that the scheduler reserved
        for confidence, source in sources.items():
            done = len(verifier.tokens(source.session_id)) - 1
            proposer = paths(text[done : done + 12], max_k=4, confidence=confidence)
            verifier.receive_trees("r1", trees_of([tree(source, proposer, after=done)]), 0)
        result = engine.step(plan)
        following = verifier.follow_up().plan(result)
        assert [len(piece.tokens) for piece in following.slices] == rows
        verifier.complete(plan, result, 0, following)
        plan = following
    for source, count in zip(sources.values(), rows, strict=True):
        assert verifier.tokens(source.session_id)[1:] == text[: 1 + 69 * count]


def next_round(verdicts):
    return 1 + len(verdicts)


class RandomTrees:
    """Sends trees with wrong and right paths, and checks that verdicts can be attributed from these copies."""

    def __init__(self, rng, verifier, sources, received):
        self._rng = rng
        self._verifier = verifier
        self._sources = sources
        self._received = received
        self._sent = {}
        self._last_used = Counter()

    def maybe_send(self):
        rng = self._rng
        name = rng.choice(list(self._sources))
        after = sum(len(verdict.tokens) for verdict in self._received[name])
        right = plain(self._sources[name])[0][after:][: rng.choice([0, 4, 12])]
        wrong = (*right[: rng.randrange(4)], 0, 0)
        if rng.random() < 0.3:
            proposer = paths(wrong, right, max_k=rng.choice([1, 3, 12]))
            sent = tree(self._sources[name], proposer, tree_id=len(self._sent) + 1, after=after)
            self._sent[sent.id] = after, proposer
            assert not self._verifier.receive_trees("r1", trees_of([sent]), 0)

    def check(self, name, verdict):
        if not verdict.tree_id:
            return
        assert verdict.tree_id >= self._last_used[name]
        self._last_used[name] = verdict.tree_id
        after, proposer = self._sent[verdict.tree_id]
        output = [token for earlier in self._received[name] for token in earlier.tokens]
        path = path_after(proposer, output[after:]).tokens
        accepted = verdict.tokens[: verdict.accepted]
        assert path[: len(accepted)] == accepted
        assert verdict.verify_len <= min(len(path), proposer.max_draft_tokens)


def run_overlapped(rng, counts):
    """Run sessions whose inputs arrive at any time, also between planning a follow-up step and committing."""
    verifier, engine = make_verifier(ScriptedEngine(kv_tokens=rng.choice([96, 4096])), step_tokens=rng.choice([6, 256]))
    sources = {
        name: opening(name, temperature=1.0, seed=rng.randrange(4), max_tokens=30, ignore_eos=False, stop=("d.", "ba"))
        for name in "abc"
    }
    received = {name: [] for name in sources}
    running, stopped = set(), list(sources)
    trees = RandomTrees(rng, verifier, sources, received)

    def send(name, **changes):
        done = [token for verdict in received[name] for token in verdict.tokens]
        drafts = plain(sources[name])[0][len(done) :][: rng.choice([0, 0, 4, 12])]
        next_task = task(sources[name], done, drafts, round_id=next_round(received[name]))
        assert verifier.submit("r1", replace(next_task, credit=rng.choice([1, 3, 64, 64]), **changes), 0) is None

    plan = None
    while running or stopped or plan:
        while stopped:
            running.add(name := stopped.pop())
            verifier.open(sources[name], 0)  # idempotent
            send(name)
        trees.maybe_send()
        plan = plan or verifier.plan(0)
        follow_up, result = verifier.follow_up(), engine.step(plan)
        trees.maybe_send()
        following = follow_up and follow_up.plan(result)
        trees.maybe_send()
        for name in sorted(running):
            if rng.random() < 0.2:
                send(name, is_update=True)
            elif rng.random() < 0.02:
                verifier.release(name, 1)
                running.remove(name)
        outputs = verifier.complete(plan, result, 0, following)
        counts.update(followed_with_drafts=following is not None and following.rows > len(following.slices))
        counts.update(followed=following is not None, discarded=len(plan.slices) - outputs.num_rounds)
        for result in outputs.results:
            name = result.fence.session_id
            assert result.fence.round_id == next_round(received[name])
            trees.check(name, result.outcome)
            verdicts = received[name] = [*received[name], result.outcome]
            if result.outcome.finish:
                assert (sum((v.tokens for v in verdicts), ()), "".join(v.text for v in verdicts)) == plain(
                    sources[name]
                )
                counts["finished"] += verifier.release(name, 1)
                running.remove(name)
            elif not result.continues:
                stopped.append(name)
        verifier.check_integrity()
        engine.table.check_integrity()
        plan = following
    assert engine.num_used_kv_tokens == 0


def test_overlapped_steps_give_the_plain_output_and_leak_no_pages():
    counts = Counter()
    for seed in range(400):
        run_overlapped(random.Random(seed), counts)
    for name in ("followed", "followed_with_drafts", "discarded", "finished"):
        assert counts[name] > 20, counts


async def test_a_result_that_cannot_be_encoded_fails_alone():
    (_, good, bad, _), streams = run_until_idle(*started(4)), VerdictStreams()
    stream = streams.add()
    stream.name("r1")
    streams.deliver({"r1": [good, replace(bad, outcome=replace(bad.outcome, text="\ud800"))]}, StepReport())
    stream.close()
    [message] = [message async for message in stream]
    assert [result.WhichOneof("outcome") for result in message.results] == ["verdict", "resync"]
    assert not message.HasField("verdicts")


async def test_a_curve_from_a_step_without_results_is_sent_once_with_the_next_ones():
    streams = VerdictStreams()
    stream = streams.add()
    stream.name("r1")
    streams.deliver({}, StepReport(cost_curve=((1, 0.5),)))
    for result in run_until_idle(*started(2)):
        streams.deliver({"r1": [result]}, StepReport())
    stream.close()
    assert [len(message.step.cost_curve) async for message in stream] == [1, 0]
