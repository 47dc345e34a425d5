"""The I/O between a verifier and its engine: context features and cache tiers."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence

from paceline.common.runtime.rpc.trust import Connect
from paceline.common.runtime.worker.service import Runner
from paceline.common.types.messages import SessionOpen, StepReport, VerifyResult
from paceline.verifier.feature_sender import FeatureSender
from paceline.verifier.feeds import FeatureFeeds, FeatureRange
from paceline.verifier.tiers.connector import KvConnector

STEP_TIMEOUT_S = 120.0

Deliver = Callable[[Mapping[str, Sequence[VerifyResult]], StepReport], None]  # a step's results by router id


class Executor(ABC):
    """Used on the event loop. Each kind of engine has a subclass."""

    def __init__(self, feeds: FeatureFeeds, kv_connector: KvConnector | None, connect: Connect) -> None:
        self._feature_sender = FeatureSender(feeds, self._backfill, connect=connect)
        self._kv_connector = kv_connector

    @property
    def runners(self) -> Sequence[Runner]:
        """Its background tasks."""
        return [self._feature_sender] if self._kv_connector is None else [self._feature_sender, self._kv_connector]

    def on_open(self, opening: SessionOpen) -> None:
        if self._kv_connector is not None:
            self._kv_connector.on_open(opening)

    def wake(self) -> None:
        """Send any context features that have become due."""
        self._feature_sender.wake()

    def read_cost(self, tier: str) -> float:
        """Return the time to read a token from a store, relative to computing it. It is at most 1."""
        return 1.0 if self._kv_connector is None else self._kv_connector.read_cost(tier)

    async def flush(self) -> None:
        """Write the sessions' KV blocks to the cache tiers, in bounded time."""
        if self._kv_connector is not None:
            await self._kv_connector.flush()

    async def save_recent_prompts(self) -> None:
        """Write the latest prompts to the cache tiers that outlive the process, in bounded time."""
        if self._kv_connector is not None:
            await self._kv_connector.save_recent_prompts()

    @abstractmethod
    async def _backfill(self, span: FeatureRange) -> bytes | None:
        """Return the context features of earlier positions, or None if they are missing."""
