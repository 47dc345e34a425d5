"""Reads the packed paths and columns that the services only pass on."""

from array import array
from collections.abc import Sequence
from itertools import accumulate, pairwise

from paceline.common.types.draft_tree import FRACTIONS, TOKEN_BYTES, Commit, Commits, DraftTree, Paths, find_path
from paceline.common.types.messages import EMPTY_PROPOSAL, Proposal
from paceline.speculation.draft_buffer import DraftBuffer, rows_by_lease

from tests.support.tree_updates import TreeUpdate, trees_of


def path_after(paths: Paths, committed: Sequence[int]) -> Proposal:
    """Return the rest of the first path that begins with ``committed``."""
    start, end = find_path(paths.tokens, committed)
    if start == end:
        return EMPTY_PROPOSAL
    tokens = array("I", paths.tokens[TOKEN_BYTES * start : TOKEN_BYTES * end])
    confidence = [FRACTIONS[value] for value in paths.confidences[start:end]]
    return Proposal(tuple(tokens), paths.drafter, paths.proposer_model_id, tuple(confidence))


def replace_tree(buffer: DraftBuffer, tree_id: int, tree: DraftTree) -> None:
    [rows] = rows_by_lease(trees_of([TreeUpdate("", 0, tree_id, tree)])).values()
    buffer.replace_rows(rows)


def commit_rows(commits: Commits) -> list[Commit]:
    tokens = [commits.tokens[start:end] for start, end in pairwise(accumulate(commits.counts, initial=0))]
    return list(map(Commit, commits.session_ids, commits.lease_epochs, commits.positions, tokens))
