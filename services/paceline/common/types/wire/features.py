"""Conversions of the messages that stream context features from verifiers to draft workers."""

from operator import attrgetter

from paceline.common.types.features import FeatureChunk, FeatureWant, Feed
from paceline.common.types.wire.common import require
from paceline.v1 import draft_pb2, verifier_pb2

_chunk_values = attrgetter(*FeatureChunk.__match_args__)  # in constructor order


def to_feed(feed: Feed | None) -> verifier_pb2.FeatureFeed | None:
    if feed is None:
        return None
    return verifier_pb2.FeatureFeed(
        address=feed.address, incarnation=feed.incarnation, lease_epoch=feed.lease_epoch, projector=feed.projector
    )


def from_feed(message: verifier_pb2.FeatureFeed) -> Feed | None:
    if not message.address:
        return None
    return Feed(message.address, message.incarnation, message.lease_epoch, message.projector)


def to_chunk(chunk: FeatureChunk) -> draft_pb2.FeatureChunk:
    return draft_pb2.FeatureChunk(
        session_id=chunk.session_id,
        lease_epoch=chunk.lease_epoch,
        incarnation=chunk.incarnation,
        projector=chunk.projector,
        position=chunk.position,
        count=chunk.count,
        data=chunk.data,
        dtype=chunk.dtype,
    )


def from_chunk(message: draft_pb2.FeatureChunk) -> FeatureChunk:
    """Raises InvalidRequest if the row count and the data disagree."""
    require(bool(message.session_id), "session_id", "a session id", "")
    expected = "data for a count above 0, and none for an offer"
    require(bool(message.count) == bool(message.data), "data", expected, len(message.data))
    return FeatureChunk(*_chunk_values(message))


def to_want(want: FeatureWant) -> draft_pb2.FeatureWant:
    return draft_pb2.FeatureWant(
        session_id=want.session_id, lease_epoch=want.lease_epoch, position=want.position, refused=want.refused
    )


def from_want(message: draft_pb2.FeatureWant) -> FeatureWant:
    return FeatureWant(message.session_id, message.lease_epoch, message.position, message.refused)
