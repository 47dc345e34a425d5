"""Tracks which context features go to which draft worker, and how many have been sent. No I/O, clock or tensors.

    round (feed) ─▶ offer ─▶ want(position) ─▶ new positions, after each step ┐
                               ▲  │                                          ├─▶ chunks, limited by credit
              disconnect, gap ─┘  └─▶ earlier positions, backfilled ─────────┘

Only chunks ready to send are queued. Features stay in the engine's pages, from which unsent ones are backfilled.
A session's features are sent in order, and a draft worker that sees a gap asks for the position it needs.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from paceline.common.types.features import FeatureChunk, FeatureWant, Feed
from paceline.engine.interface import StepPlan

CHUNK_BYTES = 256 * 1024
MAX_QUEUED_OFFERS = 1024  # per draft worker


class FeatureRange(NamedTuple):
    """The positions [start, end) of a session whose features are to be read."""

    session_id: str
    feed: Feed
    start: int
    end: int


@dataclass(slots=True)
class _FeedState:
    feed: Feed
    next_position: int | None = None  # None until the draft worker asks for one; nothing is sent until then
    backfilling: bool = False
    refused: bool = False  # by the draft worker; the next round repeats the offer
    deferred: bool = False  # no draft request follows the current round
    missing: bool = False  # some features do not exist, so only drafters that need none can serve the session


@dataclass(slots=True)
class _Stream:
    credit_bytes: int = 0  # how much the draft worker is ready to receive
    outbox: list[FeatureChunk] = field(default_factory=list)


class FeatureFeeds:
    """The feature transfers of one verifier.

    Args:
        row_bytes: The size of one position's features, by projector fingerprint.
    """

    def __init__(self, row_bytes: Mapping[str, int], dtype: str = "bfloat16") -> None:
        self._row_bytes = dict(row_bytes)
        self._dtype = dtype
        self._states: dict[str, _FeedState] = {}  # by session id
        self._num_computed: dict[str, int] = {}  # by session id
        self._streams: dict[str, _Stream] = {}  # connected streams by address

    def set_computed(self, session_id: str, num_tokens: int) -> None:
        """Record that the features of the first ``num_tokens`` positions are final. Called for every open session."""
        if self._row_bytes:
            self._num_computed[session_id] = num_tokens

    def set_feed(self, session_id: str, feed: Feed | None, *, deferred: bool = False) -> None:
        """Set the destination that a round names. If ``deferred``, send nothing until a later round clears that.

        For a session that rarely speculates, a message per token would cost more than its drafts gain.
        """
        if feed is None or feed.projector not in self._row_bytes or session_id not in self._num_computed:
            self._states.pop(session_id, None)
            return
        state = self._states.get(session_id)
        if state is None or state.feed != feed:
            state = self._states[session_id] = _FeedState(feed)
            self._offer(session_id, state)
        elif state.refused:
            state.refused = False
            self._offer(session_id, state)
        state.deferred = deferred

    def sending(self) -> list[str]:
        """Return the ids of the sessions whose features are sent after each step."""
        return [session_id for session_id, state in self._states.items() if not state.deferred]

    def drop(self, session_id: str) -> None:
        self._states.pop(session_id, None)
        self._num_computed.pop(session_id, None)

    @property
    def addresses(self) -> frozenset[str]:
        """The draft workers that some session's features go to."""
        return frozenset(state.feed.address for state in self._states.values())

    def on_connect(self, address: str) -> None:
        """Offer all of a draft worker's sessions again, because what the previous stream delivered is unknown."""
        self._streams[address] = _Stream()
        for session_id, state in self._states_for(address):
            state.next_position = None
            state.refused = False
            self._offer(session_id, state)

    def on_disconnect(self, address: str) -> None:
        self._streams.pop(address, None)
        for _, state in self._states_for(address):
            state.next_position = None

    def on_credit(self, address: str, credit_bytes: int, wants: Sequence[FeatureWant]) -> None:
        """Apply a draft worker's flow-control credit and the positions that it asks for."""
        stream = self._streams.get(address)
        if stream is None:
            return
        stream.credit_bytes += credit_bytes
        for want in wants:
            state = self._states.get(want.session_id)
            if state is not None and (state.feed.address, state.feed.lease_epoch) == (address, want.lease_epoch):
                state.refused = want.refused
                state.next_position = None if want.refused else want.position

    def pop_outgoing(self, address: str) -> list[FeatureChunk]:
        stream = self._streams.get(address)
        if stream is None:
            return []
        chunks, stream.outbox = stream.outbox, []
        return chunks

    def step_ranges(self, plan: StepPlan) -> list[FeatureRange]:
        """Return the ranges to read right after a step and pass to ``send_step_features``."""
        if not self._states:
            return []
        ranges = (self.step_range(piece.session_id, piece.start, piece.end) for piece in plan.slices)
        return [span for span in ranges if span is not None]

    def step_range(self, session_id: str, start: int, end: int) -> FeatureRange | None:
        """Return a session's positions in a step, if its draft worker is waiting for exactly those."""
        state = self._states.get(session_id)
        if state is None or state.deferred or state.next_position != start:
            return None
        return (
            FeatureRange(session_id, state.feed, start, end) if self._max_chunk_tokens(state) >= end - start else None
        )

    def send_step_features(self, span: FeatureRange, data: bytes) -> None:
        """Queue a completed step's features, except those of rejected drafts."""
        state = self._states.get(span.session_id)
        if state is None or state.feed is not span.feed or state.backfilling or state.next_position != span.start:
            return
        self._send(span, state, data, min(span.end, self._num_computed.get(span.session_id, 0)))

    def next_backfill(self, address: str) -> FeatureRange | None:
        """Return earlier positions to read and pass to ``finish_backfill``, if any are due.

        The session with the smallest backlog goes first, because it is likely to be speculating now.
        """
        candidates = []
        for session_id, state in self._states_for(address):
            if state.next_position is not None and not (state.backfilling or state.deferred or state.missing):
                backlog = self._num_computed.get(session_id, 0) - state.next_position
                num_tokens = min(backlog, self._max_chunk_tokens(state))
                if num_tokens > 0:
                    candidates.append((backlog, session_id, state, num_tokens))
        if not candidates:
            return None
        _, session_id, state, num_tokens = min(candidates, key=lambda candidate: candidate[:2])
        assert state.next_position is not None
        state.backfilling = True
        return FeatureRange(session_id, state.feed, state.next_position, state.next_position + num_tokens)

    def finish_backfill(self, span: FeatureRange, data: bytes | None) -> None:
        """Queue backfilled features. ``data`` is None if reading them failed."""
        state = self._states.get(span.session_id)
        if state is None or state.feed is not span.feed:
            return
        state.backfilling = False
        if data is not None and state.next_position == span.start:
            self._send(span, state, data, span.end)

    def mark_missing(self, span: FeatureRange) -> None:
        """Stop backfilling a session whose KV blocks were loaded without their features."""
        state = self._states.get(span.session_id)
        if state is not None and state.feed is span.feed:
            state.backfilling = False
            state.missing = True

    def check_integrity(self) -> None:
        for session_id, state in self._states.items():
            assert session_id in self._num_computed, session_id
            assert state.next_position is None or not state.refused, session_id
        for address, stream in self._streams.items():
            assert stream.credit_bytes >= 0, (address, stream.credit_bytes)

    def _send(self, span: FeatureRange, state: _FeedState, data: bytes, end: int) -> None:
        stream = self._streams.get(state.feed.address)
        num_bytes = (end - span.start) * self._row_bytes[state.feed.projector]
        if stream is None or not 0 < num_bytes <= stream.credit_bytes:
            return
        stream.credit_bytes -= num_bytes
        state.next_position = end
        stream.outbox.append(self._chunk(span.session_id, state.feed, span.start, end - span.start, data[:num_bytes]))

    def _offer(self, session_id: str, state: _FeedState) -> None:
        stream = self._streams.get(state.feed.address)
        if stream is not None and len(stream.outbox) < MAX_QUEUED_OFFERS:
            stream.outbox.append(self._chunk(session_id, state.feed))

    def _chunk(self, session_id: str, feed: Feed, position: int = 0, count: int = 0, data: bytes = b"") -> FeatureChunk:
        return FeatureChunk(
            session_id, feed.lease_epoch, feed.incarnation, feed.projector, position, count, data, self._dtype
        )

    def _max_chunk_tokens(self, state: _FeedState) -> int:
        stream = self._streams.get(state.feed.address)
        credit_bytes = stream.credit_bytes if stream is not None else 0
        return min(credit_bytes, CHUNK_BYTES) // self._row_bytes[state.feed.projector]

    def _states_for(self, address: str) -> list[tuple[str, _FeedState]]:
        return [(session_id, state) for session_id, state in self._states.items() if state.feed.address == address]
