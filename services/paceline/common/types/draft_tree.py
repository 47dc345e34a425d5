"""Drafts that no round waits for: a tree of possible continuations, and the commits that a draft model follows.

    verifier ──verdicts──▶ router ──Commits──▶ draft worker
    verifier ◀──Trees───── router ◀──Trees──── draft worker

A tree is sent whole, so a lost or late one needs no repair. Its paths stay packed as on the wire: the router relays
them unread, and one ``bytes.find`` selects the path that the text has taken.
"""

from array import array
from collections.abc import Iterable, Sequence
from itertools import chain
from typing import Any, NamedTuple

from paceline.common.types.messages import Proposal, Proposer
from paceline.common.types.params import MAX_DRAFT_TOKENS

MAX_PATH_TOKENS = 2 * MAX_DRAFT_TOKENS  # a path spans the rounds that run while it is on its way
TOKEN_BYTES = 4
SEPARATOR = b"\xff" * TOKEN_BYTES
_ONE = 255
FRACTIONS = tuple(value / _ONE for value in range(_ONE + 1))  # by packed value


def pack_fractions(values: Iterable[float]) -> bytes:
    return bytes([min(_ONE, round(value * _ONE)) for value in values])


class Paths(NamedTuple):
    """One proposer's part of a tree. Each path comes after the one that it branches from."""

    drafter: str
    proposer_model_id: str
    max_draft_tokens: int  # in one round
    tokens: bytes  # uint32; a separator precedes each path
    confidences: bytes  # a packed fraction for each token and separator

    @classmethod
    def of(cls, proposal: Proposal, max_draft_tokens: int = MAX_DRAFT_TOKENS) -> Paths:
        """The proposal must have confidences."""
        tokens, confidences = SEPARATOR + array("I", proposal.tokens), b"\0" + pack_fractions(proposal.confidence)
        return cls(proposal.drafter, proposal.proposer_model_id, max_draft_tokens, tokens, confidences)


def find_path(paths: bytes, committed: Sequence[int]) -> tuple[int, int]:
    """Return the range of tokens that follow ``committed`` on the first path that begins with it. It may be empty."""
    prefix = SEPARATOR + array("I", committed)
    offset = paths.find(prefix)
    while offset > 0 and offset % TOKEN_BYTES:
        offset = paths.find(prefix, offset + 1)
    if offset < 0:
        return 0, 0
    start = offset + len(prefix)
    end = paths.find(SEPARATOR, start)
    while end > 0 and end % TOKEN_BYTES:
        end = paths.find(SEPARATOR, end + 1)
    return start // TOKEN_BYTES, (len(paths) if end < 0 else end) // TOKEN_BYTES


def first_path(paths: bytes) -> Sequence[int]:
    start, end = find_path(paths, ())
    return array("I", paths[TOKEN_BYTES * start : TOKEN_BYTES * end])


class DraftTree(NamedTuple):
    position: int  # the length of the text that its paths continue
    proposers: tuple[Paths, ...] = ()
    row_costs: bytes = b""  # packed fractions of a token, for each successive draft token; the last repeats
    draft_step_us: int = 0  # set if a draft model keeps extending it


_NUM_TREE_COLUMNS = 9


class Trees(NamedTuple):
    """Replaces the trees of many sessions. It holds them as columns, with a row for each ``Paths``.

    A session has one tree, whose rows are adjacent. A tree without paths has one row without tokens.
    """

    session_ids: Sequence[str] = ()
    lease_epochs: Sequence[int] = ()  # on the worker that sends or receives the tree
    ids: Sequence[int] = ()  # from a draft worker, the round whose task's limits apply; to a verifier, a growing number
    positions: Sequence[int] = ()
    proposers: Sequence[Proposer] = ()
    max_draft_tokens: Sequence[int] = ()
    tokens: Sequence[bytes] = ()
    confidences: Sequence[bytes] = ()
    row_costs: Sequence[bytes] = ()
    draft_step_us: int = 0
    echo_us: int = 0  # see ``speculation.tree_timing``; on the clock of one verifier, which should hold all sessions

    @property
    def columns(self) -> tuple[Any, ...]:
        return self[:_NUM_TREE_COLUMNS]

    def select(self, rows: Sequence[int]) -> Trees:
        columns = [[column[row] for row in rows] for column in self.columns]
        return Trees._make((*columns, self.draft_step_us, self.echo_us))


class Commit(NamedTuple):
    session_id: str
    lease_epoch: int  # on the draft worker
    position: int
    tokens: Sequence[int]


class Commits(NamedTuple):
    """The tokens of one verifier step, as columns of ``Commit``. ``speculation.tree_timing`` explains the times."""

    session_ids: Sequence[str]
    lease_epochs: Sequence[int]
    positions: Sequence[int]
    counts: Sequence[int]
    tokens: Sequence[int]  # of all sessions
    ended_us: int = 0
    step_us: int = 0
    draft_round_trip_us: int = 0

    @classmethod
    def of(
        cls,
        rows: Sequence[tuple[str, int, int, Sequence[int]]],
        ended_us: int = 0,
        step_us: int = 0,
        draft_round_trip_us: int = 0,
    ) -> Commits:
        """Each row has the fields of a ``Commit``."""
        session_ids, lease_epochs, positions, tokens = zip(*rows, strict=True) if rows else ((), (), (), ())
        return cls(
            list(session_ids),
            list(lease_epochs),
            list(positions),
            list(map(len, tokens)),
            list(chain.from_iterable(tokens)),
            ended_us,
            step_us,
            draft_round_trip_us,
        )


def count_sessions(message: Iterable[object]) -> int:
    """Count the sessions in a message, whose parts are columns or belong to one session."""
    return sum(len(set(part.session_ids)) if isinstance(part, (Commits, Trees)) else 1 for part in message)
