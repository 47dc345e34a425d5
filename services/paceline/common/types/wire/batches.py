"""Conversions of batches of tasks and proposals.

The rounds of a batch mostly share their settings. Each run of such rounds is sent as the first one's full record, with
columns for the others.
"""

from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate, chain, groupby, pairwise
from operator import attrgetter
from typing import Any

from paceline.common.types.draft_tree import Commits, Trees
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.messages import (
    DIGEST_BYTES,
    NO_TRACE,
    DraftResult,
    DraftTask,
    Fence,
    Proposal,
    Resync,
    Trace,
    VerifyTask,
)
from paceline.common.types.wire.columns import (
    from_trees,
    read_proposers,
    require_equal_lengths,
    to_commits,
    to_trees,
    write_proposers,
)
from paceline.common.types.wire.common import from_confidence, require
from paceline.common.types.wire.draft import from_draft_result, from_draft_task, to_draft_result, to_draft_task
from paceline.common.types.wire.verifier import from_verify_task, to_verify_task
from paceline.v1 import common_pb2, draft_pb2, verifier_pb2


def _shared_fields(record: type[DraftTask | VerifyTask], columns: Iterable[str]) -> list[str]:
    return ["fence.incarnation", "trace.tracestate", *{*record.__match_args__} - {"fence", "trace", *columns}]


_DRAFT_TASK_COLUMNS = ("append_from", "max_draft_tokens", "max_lookup_tokens", "token_us")
_draft_settings = attrgetter(*_shared_fields(DraftTask, ("appended", *_DRAFT_TASK_COLUMNS)))
_verify_settings = attrgetter(*_shared_fields(VerifyTask, ("proposal",)))


def to_verify_batch(router_id: str, parts: Sequence[VerifyTask | Trees]) -> verifier_pb2.VerifyBatch:
    batch = verifier_pb2.VerifyBatch(router_id=router_id)
    tasks = []
    for part in parts:
        if isinstance(part, Trees):
            to_trees(part, batch.tree_columns.add())
        else:
            tasks.append(part)
    for first, *others in _runs(tasks, _verify_task_settings):
        message = to_verify_task(first, batch.tasks.add())
        if others:
            more = message.more
            _write_fences([task.fence for task in others], more.fences)
            _write_proposals([task.proposal for task in others], more.proposals, with_confidence=first.trimmable)
            more.traceparents.extend([task.trace.traceparent for task in others])
    return batch


def read_verify_tasks(message: verifier_pb2.VerifyTask) -> list[VerifyTask]:
    first = from_verify_task(message)
    if not message.HasField("more"):
        return [first]
    fences = _read_fences(message.more.fences, first.fence)
    proposals = _read_proposals(message.more.proposals)
    traces = _read_traces(message.more.traceparents[:], first.trace)
    require_equal_lengths("more", (fences, proposals, traces))
    others = [
        VerifyTask(
            fence,
            proposal,
            trace,
            first.feed,
            first.features_later,
            bool(proposal.confidence),
            first.credit,
            first.is_update,
            first.round_spans,
            first.max_head_drafts,
            first.max_lookup_drafts,
        )
        for fence, proposal, trace in zip(fences, proposals, traces, strict=True)
    ]
    return [first, *others]


def to_draft_batch(router_id: str, parts: Sequence[DraftTask | Commits]) -> draft_pb2.DraftBatch:
    batch = draft_pb2.DraftBatch(router_id=router_id, takes_columns=True)
    tasks = []
    for part in parts:
        if isinstance(part, Commits):
            to_commits(part, batch.commits.add())
        else:
            tasks.append(part)
    for first, *others in _runs(tasks, _draft_settings):
        message = to_draft_task(first, batch.tasks.add())
        if others:
            more = message.more
            _write_fences([task.fence for task in others], more.fences)
            more.appended_counts.extend([len(task.appended) for task in others])
            more.appended.extend([token for task in others for token in task.appended])
            more.traceparents.extend([task.trace.traceparent for task in others])
            for name in _DRAFT_TASK_COLUMNS:
                getattr(more, name).extend(list(map(attrgetter(name), others)))
    return batch


def read_draft_tasks(message: draft_pb2.DraftTask) -> list[DraftTask]:
    first = from_draft_task(message)
    if not message.HasField("more"):
        return [first]
    more = message.more
    columns: list[Sequence[Any]] = [
        _read_fences(more.fences, first.fence),
        _split("more.appended", more.appended[:], more.appended_counts[:]),
        _read_traces(more.traceparents[:], first.trace),
        *(getattr(more, name)[:] for name in _DRAFT_TASK_COLUMNS),
    ]
    require_equal_lengths("more", columns)
    rows = zip(*columns, strict=True)
    others = [
        DraftTask(
            fence,
            appended,
            append_from,
            max_draft_tokens,
            first.deadline_us,
            token_us,
            first.row_us,
            trace,
            first.rows_us,
            first.proposer_limits,
            max_lookup_tokens,
            first.load,
            first.tree_interval_us,
        )
        for fence, appended, trace, append_from, max_draft_tokens, max_lookup_tokens, token_us in rows
    ]
    return [first, *others]


def write_draft_results(results: Sequence[DraftResult], into: draft_pb2.DraftBatchResult) -> None:
    for first, *others in _runs(results, _result_settings):
        message = to_draft_result(first)
        if others:
            proposals = [result.outcome for result in others if isinstance(result.outcome, Proposal)]
            _write_fences([result.fence for result in others], message.more.fences)
            _write_proposals(proposals, message.more.proposals, with_confidence=True)
        into.results.append(message)


def read_draft_results(message: draft_pb2.DraftResult) -> list[DraftResult]:
    first = from_draft_result(message)
    if not message.HasField("more"):
        return [first]
    fences = _read_fences(message.more.fences, first.fence)
    proposals = _read_proposals(message.more.proposals)
    require_equal_lengths("more", (fences, proposals))
    others = [
        DraftResult(fence, proposal, first.timing, first.prefill_us, first.prefill_deferred)
        for fence, proposal in zip(fences, proposals, strict=True)
    ]
    return [first, *others]


def read_trees(batch: draft_pb2.DraftBatchResult | verifier_pb2.VerifyBatch, warn: Callable[..., None]) -> list[Trees]:
    """Malformed trees are left out, which costs only their drafts."""
    decoded = []
    for columns in batch.tree_columns[:]:
        try:
            decoded.append(from_trees(columns))
        except InvalidRequest as error:
            warn("ignoring malformed draft trees: %s", error)
    return decoded


def count_tasks(batch: draft_pb2.DraftBatch | verifier_pb2.VerifyBatch) -> int:
    return sum(1 + len(task.more.fences.session_ids) for task in batch.tasks[:])


def _verify_task_settings(task: VerifyTask) -> object:
    return object() if task.proposal.distributions else _verify_settings(task)


def _result_settings(result: DraftResult) -> object:
    if isinstance(result.outcome, Resync) or result.outcome.distributions:
        return object()
    return result.fence.incarnation, result.timing, result.prefill_us, result.prefill_deferred


def _runs[T](records: Sequence[T], settings: Callable[[T], object]) -> list[list[T]]:
    """For a record that must stand alone, ``settings`` returns a value that equals no other."""
    if len(records) <= 1:
        return [[record] for record in records]
    return [list(run) for _, run in groupby(records, settings)]


def _write_fences(fences: Sequence[Fence], into: common_pb2.FenceColumns) -> None:
    into.session_ids.extend([fence.session_id for fence in fences])
    into.lease_epochs.extend([fence.lease_epoch for fence in fences])
    into.round_ids.extend([fence.round_id for fence in fences])
    into.base_lens.extend([fence.base_len for fence in fences])
    into.prefix_digests.extend([fence.prefix_digest for fence in fences])


def _read_fences(message: common_pb2.FenceColumns, first: Fence) -> list[Fence]:
    session_ids = message.session_ids[:]
    digests = message.prefix_digests[:]
    incarnations = [first.incarnation] * len(session_ids)
    columns = session_ids, incarnations, message.lease_epochs[:], message.round_ids[:], message.base_lens[:], digests
    require_equal_lengths("fences", columns)
    require(all(session_ids), "fences.session_ids", "session ids", "")
    sizes = set(map(len, digests))
    require(sizes <= {DIGEST_BYTES}, "fences.prefix_digests", f"{DIGEST_BYTES} bytes each", sizes)
    return list(map(Fence, *columns))


def _write_proposals(proposals: Sequence[Proposal], into: common_pb2.ProposalColumns, *, with_confidence: bool) -> None:
    tokens = [proposal.tokens for proposal in proposals]
    confidences = [proposal.confidence if with_confidence else () for proposal in proposals]
    into.token_counts.extend(list(map(len, tokens)))
    into.tokens.extend(list(chain.from_iterable(tokens)))
    into.confidence_counts.extend(list(map(len, confidences)))
    into.confidences.extend(list(chain.from_iterable(confidences)))
    write_proposers([(proposal.drafter, proposal.proposer_model_id) for proposal in proposals], into)


def _read_proposals(message: common_pb2.ProposalColumns) -> list[Proposal]:
    columns = (
        _split("proposals.tokens", message.tokens[:], message.token_counts[:]),
        read_proposers(message),
        _split("proposals.confidences", message.confidences[:], message.confidence_counts[:]),
    )
    require_equal_lengths("proposals", columns)
    return [
        Proposal(tokens, drafter, model_id, from_confidence(confidence, tokens, "proposals.confidences"))
        for tokens, (drafter, model_id), confidence in zip(*columns, strict=True)
    ]


def _read_traces(traceparents: Sequence[str], first: Trace) -> list[Trace]:
    return [Trace(traceparent, first.tracestate) if traceparent else NO_TRACE for traceparent in traceparents]


def _split[T](field: str, values: Sequence[T], counts: Sequence[int]) -> list[tuple[T, ...]]:
    require(sum(counts) == len(values), field, "as many as the counts add up to", len(values))
    return [tuple(values[start:end]) for start, end in pairwise(accumulate(counts, initial=0))]
