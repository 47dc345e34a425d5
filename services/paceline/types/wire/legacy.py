"""The adapter for routers and workers of release 0.4.0 and earlier, which do not exchange steps as columns.

An older router gets a full record for every verdict, so verifiers need no conversion for it.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import replace

from paceline.types.draft_tree import TOKEN_BYTES, DraftTree, Paths, Trees, TreeUpdate
from paceline.types.errors import InvalidRequest
from paceline.types.messages import Fence, Proposer, TokenSource, Verdict, VerifyResult, VerifyTask
from paceline.types.wire.columns import from_trees, to_trees
from paceline.types.wire.common import from_timing
from paceline.types.wire.verifier import to_verify_task
from paceline.v1 import common_pb2, draft_pb2, verifier_pb2

MAX_PROPOSER_LISTS = 4096  # per connection; each drafter and version has a few

TreeCarrier = draft_pb2.DraftBatchResult | verifier_pb2.VerifyBatch
Warn = Callable[..., None]


def write_trees(trees: Trees, into: TreeCarrier, *, as_columns: bool) -> None:
    if as_columns:
        to_trees(trees, into.tree_columns.add())
        return
    for update in trees.updates():
        _to_tree(update, into.trees.add())


def read_trees(message: TreeCarrier, warn: Warn) -> list[Trees]:
    """Decode the trees of any release. Malformed ones are left out, which costs only their drafts."""
    batches = _from_tree_records(message.trees, warn) if message.trees else []
    for columns in message.tree_columns[:]:
        try:
            batches.append(from_trees(columns))
        except InvalidRequest as error:
            warn("ignoring malformed draft trees: %s", error)
    return batches


class OlderVerifier:
    """A router's conversions for one connection.

    Such a verifier names a proposer only by its index in the tree. Each tree's id therefore also encodes its list of
    proposers. The confidences of verified drafts are not recovered.
    """

    def __init__(self) -> None:
        self._proposer_lists: list[list[Proposer]] = [[]]

    def encode(self, router_id: str, tasks: Iterable[VerifyTask | Trees]) -> verifier_pb2.VerifyBatch:
        batch = verifier_pb2.VerifyBatch(router_id=router_id)
        for task in tasks:
            if isinstance(task, VerifyTask):
                to_verify_task(task, batch.tasks.add())
                continue
            for update in task.updates():
                if (index := self._index_of(update.tree)) is not None:
                    _to_tree(update._replace(id=update.id * MAX_PROPOSER_LISTS + index), batch.trees.add())
        return batch

    def results(
        self, step: verifier_pb2.VerifyBatchResult, records: Iterable[VerifyResult], warn: Warn
    ) -> list[VerifyResult]:
        """Return all results of a step, given its decoded full records."""
        results = list(map(self._name_proposer, records))
        try:
            results += _from_plain_results(step.plain)
        except ValueError as error:  # the next results reveal the gap
            warn("a worker sent malformed PlainResults: %r", error)
        return results

    def _index_of(self, tree: DraftTree) -> int | None:
        proposers = [Proposer(paths.drafter, paths.proposer_model_id) for paths in tree.proposers]
        if proposers not in self._proposer_lists:
            if len(self._proposer_lists) == MAX_PROPOSER_LISTS:
                return None
            self._proposer_lists.append(proposers)
        return self._proposer_lists.index(proposers)

    def _name_proposer(self, result: VerifyResult) -> VerifyResult:
        verdict = result.outcome
        if not isinstance(verdict, Verdict) or not verdict.tree_id:
            return result
        tree_id, index = divmod(verdict.tree_id, MAX_PROPOSER_LISTS)
        try:
            proposer = self._proposer_lists[index][verdict.tree_proposer]
        except IndexError:  # the router refuses drafts without an origin
            return replace(result, outcome=replace(verdict, tree_id=0))
        return replace(result, outcome=replace(verdict, tree_id=tree_id, proposer=proposer))


def _from_plain_results(message: verifier_pb2.PlainResults) -> list[VerifyResult]:
    timing = from_timing(message.timing)
    rows = zip(
        message.session_ids,
        message.lease_epochs,
        message.round_ids,
        message.base_lens,
        message.prefix_digests,
        message.tokens,
        message.texts,
        strict=True,
    )
    return [
        VerifyResult(
            Fence(session_id, message.incarnation, epoch, round_id, base_len, digest),
            Verdict((token,), (TokenSource.TARGET_ONLY,), 0, 0, text, None, message.verifier_model_id),
            timing,
            continues=True,
        )
        for session_id, epoch, round_id, base_len, digest, token, text in rows
    ]


def _to_tree(update: TreeUpdate, into: common_pb2.DraftTree) -> None:
    into.session_id = update.session_id
    into.lease_epoch = update.lease_epoch
    into.id = update.id
    into.echo_us = update.echo_us
    into.position = update.tree.position
    into.row_costs = update.tree.row_costs
    into.draft_step_us = update.tree.draft_step_us
    for paths in update.tree.proposers:
        into.proposers.add(**paths._asdict())


def _from_tree_records(messages: Iterable[common_pb2.DraftTree], warn: Warn) -> list[Trees]:
    latest = {message.session_id: message for message in messages}
    by_times: dict[tuple[int, int], list[TreeUpdate]] = defaultdict(list)
    for message in latest.values():
        proposers = tuple(
            Paths(paths.drafter, paths.proposer_model_id, paths.max_draft_tokens, paths.tokens, paths.confidences)
            for paths in message.proposers
        )
        if any(len(paths.tokens) != TOKEN_BYTES * len(paths.confidences) for paths in proposers):
            warn("ignoring a draft tree without one confidence for each token")
            continue
        tree = DraftTree(message.position, proposers, message.row_costs, message.draft_step_us)
        update = TreeUpdate(message.session_id, message.lease_epoch, message.id, tree, message.echo_us)
        by_times[message.draft_step_us, message.echo_us].append(update)
    return list(map(Trees.of, by_times.values()))
