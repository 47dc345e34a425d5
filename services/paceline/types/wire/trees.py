"""Conversions of draft trees and commits."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from paceline.types.draft_tree import TOKEN_BYTES, Commit, Commits, DraftTree, Paths, TreeUpdate
from paceline.types.wire.common import require
from paceline.v1 import common_pb2, draft_pb2


def to_trees(updates: Iterable[TreeUpdate], add: Callable[[], common_pb2.DraftTree]) -> None:
    for update in updates:
        message = add()
        message.session_id = update.session_id
        message.lease_epoch = update.lease_epoch
        message.id = update.id
        message.echo_us = update.echo_us
        message.position = update.tree.position
        message.row_costs = update.tree.row_costs
        message.draft_step_us = update.tree.draft_step_us
        for paths in update.tree.proposers:
            into = message.proposers.add()
            into.drafter = paths.drafter
            into.proposer_model_id = paths.proposer_model_id
            into.max_draft_tokens = paths.max_draft_tokens
            into.tokens = paths.tokens
            into.confidences = paths.confidences


def from_trees(messages: Iterable[common_pb2.DraftTree], warn: Callable[..., None]) -> list[TreeUpdate]:
    """A malformed tree is left out, which costs only its drafts."""
    updates = []
    for message in messages:
        proposers = []
        for paths in message.proposers[:]:
            tokens = paths.tokens
            confidences = paths.confidences
            if len(tokens) != TOKEN_BYTES * len(confidences):
                warn("ignoring a draft tree with %d bytes of tokens and %d confidences", len(tokens), len(confidences))
                break
            proposers.append(Paths(paths.drafter, paths.proposer_model_id, paths.max_draft_tokens, tokens, confidences))
        else:
            tree = DraftTree(message.position, tuple(proposers), message.row_costs, message.draft_step_us)
            updates.append(TreeUpdate(message.session_id, message.lease_epoch, message.id, tree, message.echo_us))
    return updates


def to_commits(commits: Commits, into: draft_pb2.Commits) -> None:
    sessions = commits.sessions
    into.session_ids.extend([commit.session_id for commit in sessions])
    into.lease_epochs.extend([commit.lease_epoch for commit in sessions])
    into.positions.extend([commit.position for commit in sessions])
    into.counts.extend([len(commit.tokens) for commit in sessions])
    into.tokens.extend([token for commit in sessions for token in commit.tokens])
    into.ended_us = commits.ended_us
    into.step_us = commits.step_us
    into.draft_round_trip_us = commits.draft_round_trip_us


def from_commits(message: draft_pb2.Commits) -> Commits:
    tokens = message.tokens[:]
    counts = message.counts[:]
    columns: tuple[list[Any], ...] = message.session_ids[:], message.lease_epochs[:], message.positions[:], counts
    lengths = {len(column) for column in columns}
    require(len(lengths) == 1, "commits", "columns of equal length", lengths)
    require(sum(counts) == len(tokens), "commits.tokens", "as many as the counts add up to", len(tokens))
    sessions = []
    start = 0
    for session_id, lease_epoch, position, count in zip(*columns, strict=True):
        sessions.append(Commit(session_id, lease_epoch, position, tokens[start : start + count]))
        start += count
    return Commits(sessions, message.ended_us, message.step_us, message.draft_round_trip_us)
