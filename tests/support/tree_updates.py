"""Trees of drafts as one record per session, which is easier to write and compare than the services' columns."""

from array import array
from collections.abc import Iterable, Sequence
from itertools import groupby
from typing import NamedTuple

from paceline.common.types.draft_tree import SEPARATOR, DraftTree, Paths, Trees
from paceline.common.types.messages import NO_PROPOSER, Proposer


class TreeUpdate(NamedTuple):
    """Replaces a session's tree."""

    session_id: str
    lease_epoch: int  # on the worker that sends or receives it
    id: int  # from a draft worker, the round of the task whose limits apply; to a verifier, a growing number
    tree: DraftTree
    echo_us: int = 0  # see ``speculation.tree_timing``


_NO_PATHS = Paths(*NO_PROPOSER, 0, b"", b"")


def join_paths(tokens: Iterable[array[int]], confidences: Iterable[bytes | bytearray]) -> tuple[bytes, bytes]:
    """Return the last two fields of ``Paths``."""
    return SEPARATOR.join([b"", *tokens]), b"\0".join([b"", *confidences])


def trees_of(updates: Sequence[TreeUpdate]) -> Trees:
    rows = [
        (
            update.session_id,
            update.lease_epoch,
            update.id,
            update.tree.position,
            Proposer(paths.drafter, paths.proposer_model_id),
            paths.max_draft_tokens,
            paths.tokens,
            paths.confidences,
            update.tree.row_costs,
        )
        for update in updates
        for paths in update.tree.proposers or (_NO_PATHS,)
    ]
    if not rows:
        return Trees()
    draft_step_us = max(update.tree.draft_step_us for update in updates)
    echo_us = max(update.echo_us for update in updates)
    return Trees._make((*map(list, zip(*rows, strict=True)), draft_step_us, echo_us))


def updates_of(trees: Trees) -> list[TreeUpdate]:
    updates = []
    for session_id, group in groupby(range(len(trees.ids)), trees.session_ids.__getitem__):
        rows = list(group)
        proposers = tuple(
            Paths(*trees.proposers[row], trees.max_draft_tokens[row], trees.tokens[row], trees.confidences[row])
            for row in rows
            if trees.tokens[row]
        )
        first = rows[0]
        tree = DraftTree(trees.positions[first], proposers, trees.row_costs[first], trees.draft_step_us)
        updates.append(TreeUpdate(session_id, trees.lease_epochs[first], trees.ids[first], tree, trees.echo_us))
    return updates
