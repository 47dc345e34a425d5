"""Whole steps round-trip as columns."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from paceline.common.types import wire
from paceline.common.types.draft_tree import TOKEN_BYTES, Commit, Commits, DraftTree, Paths
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.messages import (
    DraftResult,
    DraftTask,
    Fence,
    Finish,
    FinishReason,
    Proposal,
    Proposer,
    Resync,
    ResyncReason,
    Timing,
    TokenLogprobs,
    TokenSource,
    Verdict,
    VerifyResult,
    VerifyTask,
    token_sources,
)
from paceline.v1 import draft_pb2, verifier_pb2

from tests.support.packed_drafts import commit_rows
from tests.support.tree_updates import TreeUpdate, trees_of, updates_of
from tests.unit.common.types.test_wire import draft_results, draft_tasks, names, tokens, u32, u64, verify_tasks

FENCE = Fence("s", "i", 1, 2, 3, bytes(8))
VERDICT = Verdict((5, 6), (TokenSource.ACCEPTED, TokenSource.CORRECTED), 2, 1, "ab", verifier_model_id="m")
MODEL = Paths.of(Proposal((5, 7), "model", "small", (0.5, 0.5)))
LOOKUP = Paths.of(Proposal((5,), "ngram", "copies", (0.5,)))


def sent(message):
    return type(message).FromString(message.SerializeToString())


def one_tree(*proposers, tree_id=1):
    return trees_of([TreeUpdate("s", 1, tree_id, DraftTree(3, proposers))])


@st.composite
def paths(draw):
    confidences = draw(st.binary(min_size=1, max_size=6))
    size = TOKEN_BYTES * len(confidences)
    return Paths(draw(names), draw(names), draw(u32), draw(st.binary(min_size=size, max_size=size)), confidences)


@st.composite
def updates(draw):
    trees = st.builds(DraftTree, u32, st.lists(paths(), max_size=2).map(tuple), st.binary(), st.just(draw(u32)))
    update = st.builds(TreeUpdate, names, u64, u64, trees, st.just(draw(u64)))
    return draw(st.lists(update, min_size=1, max_size=3, unique_by=lambda one: one.session_id))


@st.composite
def ordinary_results(draw):
    accepted = draw(tokens)
    verify_len = len(accepted) + draw(st.integers(0, 2))
    verdict = Verdict(
        (*accepted, draw(u32)),
        token_sources(verify_len, len(accepted)),
        verify_len,
        len(accepted),
        draw(names),
        verifier_model_id="m",
        drafter=draw(names),
        tree_id=draw(u64),
        proposer=Proposer(draw(names), draw(names)),
        confidences=draw(st.binary(max_size=3)),
    )
    fence = Fence(draw(names), "i", draw(u64), draw(u64), draw(u32), b"")
    return VerifyResult(fence, verdict, Timing(residence_us=draw(u64)), draw(st.booleans()))


@pytest.mark.parametrize(
    ("verify_len", "accepted", "expected"), [(0, 0, "T"), (2, 0, "C"), (2, 1, "AC"), (2, 2, "AAB")]
)
def test_sources_follow_from_the_counts(verify_len, accepted, expected):
    assert "".join(source.name[0] for source in token_sources(verify_len, accepted)) == expected


@given(st.lists(ordinary_results(), max_size=4))
def test_ordinary_results_round_trip_as_columns(results):
    message = verifier_pb2.VerdictColumns()
    assert wire.to_verdicts(results, message) == []
    assert wire.from_verdicts(sent(message)) == results


@pytest.mark.parametrize(
    "outcome",
    [
        Resync(ResyncReason.FAILED),
        replace(VERDICT, finish=Finish(FinishReason.STOP)),
        replace(VERDICT, logprobs=(TokenLogprobs(-1.0, 1),) * 2),
        replace(VERDICT, prompt_logprobs=(TokenLogprobs(-1.0, 1),)),
        replace(VERDICT, lossy=True),
        replace(VERDICT, cached=16),
        replace(VERDICT, tokens=(5,), sources=(TokenSource.ACCEPTED,)),
    ],
)
def test_other_results_keep_their_full_records(outcome):
    message = verifier_pb2.VerdictColumns()
    other = VerifyResult(FENCE, outcome)
    assert wire.to_verdicts([other, VerifyResult(FENCE, VERDICT)], message) == [other]
    assert [result.outcome for result in wire.from_verdicts(message)] == [VERDICT]


def test_only_an_ending_needs_a_digest():
    result = VerifyResult(replace(FENCE, prefix_digest=b""), VERDICT)
    assert wire.from_verify_result(wire.to_verify_result(result)) == result
    ending = replace(result, outcome=replace(VERDICT, finish=Finish(FinishReason.STOP)))
    with pytest.raises(InvalidRequest, match="prefix_digest"):
        wire.from_verify_result(wire.to_verify_result(ending))


@pytest.mark.parametrize(
    ("column", "values"),
    [("texts", []), ("tokens", [5]), ("tokens", [5, 6, 7]), ("verify_lens", [0]), ("proposer_indices", [1])],
)
def test_inconsistent_verdict_columns_are_refused(column, values):
    message = verifier_pb2.VerdictColumns()
    wire.to_verdicts([VerifyResult(FENCE, VERDICT)], message)
    getattr(message, column)[:] = values
    with pytest.raises(InvalidRequest):
        wire.from_verdicts(message)


@given(updates(), verify_tasks)
def test_trees_share_a_batch_with_tasks(updates, task):
    batch = sent(wire.to_verify_batch("r", [trees_of(updates), task]))
    assert [updates_of(trees) for trees in wire.read_trees(batch, pytest.fail)] == [updates]
    assert list(map(wire.from_verify_task, batch.tasks)) == [task]


@given(st.lists(st.builds(Commit, names, u64, u32, tokens.map(list)), max_size=3), draft_tasks)
def test_commits_share_a_batch_with_tasks(rows, task):
    commits = Commits.of(rows, 1, 2, 3)
    batch = sent(wire.to_draft_batch("r", [commits, task]))
    assert commit_rows(commits) == rows
    assert list(map(wire.from_commits, batch.commits)) == [commits]
    assert list(map(wire.from_draft_task, batch.tasks)) == [task]


@pytest.mark.parametrize("num_bytes", [7, 8, 16])
def test_malformed_trees_are_left_out_with_a_warning(num_bytes):
    good = one_tree(MODEL)._replace(session_ids=["other"])
    message = draft_pb2.DraftBatchResult()
    for trees in (one_tree(LOOKUP, MODEL._replace(tokens=bytes(num_bytes))), good):
        wire.to_trees(trees, message.tree_columns.add())
    warnings = []
    assert wire.read_trees(message, lambda *text: warnings.append(text)) == [good]
    assert len(warnings) == 1


@st.composite
def batches(draw, records, columns):
    """Unrelated records, each followed by some that differ from it only in ``columns`` and their session."""
    batch = []
    for first in draw(st.lists(records, max_size=2)):
        batch.append(first)
        for other in draw(st.lists(records, max_size=2)):
            fence = replace(other.fence, incarnation=first.fence.incarnation)
            batch.append(replace(first, fence=fence, **{name: getattr(other, name) for name in columns}))
    return batch


@given(batches(verify_tasks, ["proposal", "trimmable", "trace"]))
def test_verify_tasks_round_trip_in_order(tasks):
    batch = sent(wire.to_verify_batch("r", tasks))
    assert [task for run in batch.tasks for task in wire.read_verify_tasks(run)] == tasks
    assert wire.count_tasks(batch) == len(tasks)


@given(batches(draft_tasks, ["appended", "append_from", "max_draft_tokens", "max_lookup_tokens", "token_us", "trace"]))
def test_draft_tasks_round_trip_in_order(tasks):
    batch = sent(wire.to_draft_batch("r", tasks))
    assert [task for run in batch.tasks for task in wire.read_draft_tasks(run)] == tasks


@given(batches(draft_results, ["outcome"]))
def test_draft_results_round_trip_in_order(results):
    batch = draft_pb2.DraftBatchResult()
    wire.write_draft_results(results, batch)
    assert [result for run in sent(batch).results for result in wire.read_draft_results(run)] == results


def test_rounds_with_the_same_settings_share_a_record():
    rounds = [(replace(FENCE, session_id=str(token)), Proposal((token,))) for token in range(3)]
    requests = [DraftTask(fence, proposal.tokens, 2, 4) for fence, proposal in rounds]
    replies = draft_pb2.DraftBatchResult()
    wire.write_draft_results([DraftResult(*one) for one in rounds], replies)
    assert len(wire.to_draft_batch("r", requests).tasks) == 1
    assert len(replies.results) == 1
    assert len(wire.to_verify_batch("r", [VerifyTask(*one) for one in rounds]).tasks) == 1


@pytest.mark.parametrize(
    ("part", "column", "values"),
    [
        ("fences", "round_ids", []),
        ("fences", "session_ids", [""]),
        ("fences", "prefix_digests", [b""]),
        ("proposals", "token_counts", [2]),
        ("proposals", "confidences", [1.5]),
    ],
)
def test_inconsistent_task_columns_are_refused(part, column, values):
    task = VerifyTask(FENCE, Proposal((1,), confidence=(0.5,)), trimmable=True)
    (run,) = wire.to_verify_batch("r", [task, task]).tasks
    getattr(getattr(run.more, part), column)[:] = values
    with pytest.raises(InvalidRequest):
        wire.read_verify_tasks(run)
