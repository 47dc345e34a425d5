"""Types of the feature stream: verifier ──FeatureChunk──▶ draft worker ──FeatureWant──▶ verifier.

A session's context features are sent in position order. The draft worker chooses where to start, and where to resume
after a loss. A verifier that does not know the position sends an offer: a chunk with no rows. Lost or late features
reduce drafting but never change the output.
"""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Feed:
    """The destination of a session's features: its draft worker lease and the projector that the drafter needs."""

    address: str
    incarnation: str
    lease_epoch: int
    projector: str  # fingerprint


@dataclass(frozen=True, slots=True)
class FeatureChunk:
    """The features of positions position … position + count - 1."""

    session_id: str
    lease_epoch: int  # of the draft worker's lease
    incarnation: str  # of the draft worker
    projector: str
    position: int = 0
    count: int = 0  # 0 is an offer
    data: bytes = b""  # rows back to back, little-endian
    dtype: str = ""  # element type

    def __post_init__(self) -> None:
        assert bool(self.count) == bool(self.data), (self.count, len(self.data))
        assert self.position >= 0, self.position

    @property
    def end(self) -> int:
        return self.position + self.count


@dataclass(frozen=True, slots=True)
class FeatureWant:
    """Asks the verifier to continue a session's features from ``position``, or to stop if ``refused``."""

    session_id: str
    lease_epoch: int
    position: int = 0
    refused: bool = False
