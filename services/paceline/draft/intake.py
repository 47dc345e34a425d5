"""Receives context features from targets, in position order and under credit-based flow control.

An offer (an empty chunk) or a chunk after a gap gets a reply with the position to resume from. Evicted features are
requested again with exponential backoff, so that sessions that do not fit together do not evict each other every round.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from paceline.common.types.features import FeatureChunk, FeatureWant
from paceline.draft.sessions import US_PER_S, LeasedSession, PendingTask
from paceline.drafters.interface import FEATURE_BYTES, FeatureDrafter, Features

WINDOW_BYTES = 8 * 1024 * 1024  # flow-control window per stream: bytes received but not yet consumed
MIN_CREDIT_BYTES = WINDOW_BYTES // 32
WAIT_S = 0.01  # a short wait suffices, because features leave the target before the draft task does
MAX_WAIT_ROWS = 128  # with more rows missing, they would not arrive within the wait
MAX_BACKOFF_DOUBLINGS = 10


class QueuedFeatures(NamedTuple):
    """Features queued for a drafter, and the stream whose credit they use."""

    features: Features
    source: str


@dataclass(frozen=True, slots=True)
class FeatureReply:
    """Credit (in bytes) and feature requests to send on one stream."""

    credit: int
    wants: tuple[FeatureWant, ...]


class FeatureIntake:
    """Orders incoming features and tracks credit per stream. The caller chooses the stream names (``source``)."""

    def __init__(self, incarnation: str) -> None:
        self._incarnation = incarnation
        self._credits: dict[str, int] = {}  # bytes per stream, consumed but not yet granted again
        self._wants: dict[str, list[FeatureWant]] = {}

    def opened(self, source: str) -> None:
        self._credits[source] = WINDOW_BYTES
        self._wants[source] = []

    def closed(self, source: str) -> None:
        self._credits.pop(source, None)
        self._wants.pop(source, None)

    def reply_due(self, source: str) -> bool:
        """Whether a reply is worth a message. Returning credit in every round would delay each round's drafts."""
        return self._credits.get(source, 0) >= MIN_CREDIT_BYTES or bool(self._wants.get(source))

    def reply(self, source: str) -> FeatureReply | None:
        """Take the pending reply for a stream, if there is one."""
        if not self._credits.get(source) and not self._wants.get(source):
            return None
        reply = FeatureReply(self._credits[source], tuple(self._wants[source]))
        self._credits[source] = 0
        self._wants[source] = []
        return reply

    def receive(
        self, source: str, chunk: FeatureChunk, leased: LeasedSession | None, drafter: FeatureDrafter | None
    ) -> QueuedFeatures | None:
        """Return the chunk's new rows, if it has any that continue the session's features.

        Args:
            leased: the session, or None if it is unknown.
            drafter: the session's drafter, or None if it does not use features.
        """
        if leased is None or drafter is None or not self._is_valid(chunk, leased, drafter):
            self._queue_want(source, FeatureWant(chunk.session_id, chunk.lease_epoch, refused=True))
            self.return_credit(source, len(chunk.data))
            return None
        progress = leased.feature_progress
        progress.source = source
        if chunk.position > progress.num_positions or not chunk.count:
            if progress.requested_position != progress.num_positions or not chunk.count:
                self._request_features(leased)
            self.return_credit(source, len(chunk.data))
            return None
        num_skipped = progress.num_positions - chunk.position
        if num_skipped >= chunk.count:
            self.return_credit(source, len(chunk.data))
            return None
        row_bytes = len(chunk.data) // chunk.count
        self.return_credit(source, num_skipped * row_bytes)
        data = chunk.data[num_skipped * row_bytes :]
        start = progress.num_positions
        progress.num_positions = chunk.end
        if progress.num_positions >= leased.num_tokens - 1:
            progress.should_wait = True
        return QueuedFeatures(Features(chunk.session_id, start, chunk.count - num_skipped, data, chunk.dtype), source)

    def release(self, queued: Iterable[QueuedFeatures]) -> None:
        """Return the credit of features that were consumed or discarded."""
        for entry in queued:
            self.return_credit(entry.source, len(entry.features.data))

    def _request_features(self, leased: LeasedSession) -> None:
        """Request features from the first missing position, unless the session is backing off after an eviction."""
        progress = leased.feature_progress
        if progress.backoff_rounds:
            return
        progress.requested_position = progress.num_positions
        self._queue_want(
            progress.source, FeatureWant(leased.session.session_id, leased.session.lease_epoch, progress.num_positions)
        )

    def on_round(self, leased: LeasedSession) -> None:
        """Count down the backoff, and request evicted features again when it ends."""
        progress = leased.feature_progress
        if progress.backoff_rounds:
            progress.backoff_rounds -= 1
            if not progress.backoff_rounds:
                self._request_features(leased)

    def on_evicted(self, leased: LeasedSession) -> None:
        """Record that the drafter evicted all of a session's features, and double the backoff."""
        progress = leased.feature_progress
        progress.num_positions = progress.requested_position = 0
        progress.backoff_rounds = 1 << min(progress.num_evictions, MAX_BACKOFF_DOUBLINGS)
        progress.num_evictions += 1

    def _is_valid(self, chunk: FeatureChunk, leased: LeasedSession, drafter: FeatureDrafter) -> bool:
        session = leased.session
        row_bytes = drafter.feature_width * FEATURE_BYTES.get(chunk.dtype, 0)
        return (
            (chunk.incarnation, chunk.lease_epoch, chunk.projector)
            == (self._incarnation, session.lease_epoch, drafter.projector)
            and len(chunk.data) == chunk.count * row_bytes
            and row_bytes > 0
            and chunk.end < session.prompt_len + session.sampling.max_tokens
        )

    def _queue_want(self, source: str, want: FeatureWant) -> None:
        wants = self._wants.get(source)
        if wants is not None:
            wants.append(want)

    def return_credit(self, source: str, num_bytes: int) -> None:
        if source in self._credits:
            self._credits[source] += num_bytes


def feature_deadline(pending: PendingTask, wait_s: float) -> float:
    """Return the time until which a task waits for features in flight, or -inf if it should not wait."""
    num_missing = pending.task.fence.base_len - 1 - pending.leased.feature_progress.num_positions
    if not pending.leased.feature_progress.should_wait or not 0 < num_missing <= MAX_WAIT_ROWS:
        return -math.inf
    deadline_share_s = pending.task.deadline_us / US_PER_S / 4 if pending.task.deadline_us else wait_s
    return pending.arrived_s + min(wait_s, deadline_share_s)
