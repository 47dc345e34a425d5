"""Moves a delegating verifier's context features and KV blocks as its steps are committed."""

from collections.abc import Callable

from paceline.engine.round_engine import BatchResult, BatchUpdate
from paceline.prefix_cache.tiers import TieredCache
from paceline.runtime.rpc.trust import Connect
from paceline.runtime.threads.compute import ComputeThread
from paceline.types.messages import StepReport
from paceline.verifier.delegating.process.client import RemoteEngine
from paceline.verifier.delegating.tiers.connector import DelegatingKvConnector
from paceline.verifier.delegating.verifier import DelegatingVerifier
from paceline.verifier.executor import Executor
from paceline.verifier.feeds import FeatureRange
from paceline.verifier.verifier import StepOutput


class DelegatingExecutor(Executor):
    """``thread`` waits for copies of KV blocks. ``wake`` is called when a session's prefix has been loaded."""

    _kv_connector: DelegatingKvConnector | None

    def __init__(
        self,
        verifier: DelegatingVerifier,
        engine: RemoteEngine,
        thread: ComputeThread,
        *,
        connect: Connect,
        tiers: TieredCache | None,
        wake: Callable[[], None],
    ) -> None:
        kv_connector = None
        if tiers is not None and engine.block_cache is not None and not engine.block_cache.layout.unsupported:
            kv_connector = DelegatingKvConnector(
                verifier, engine.info, engine.block_cache, thread, tiers, cost_curve=engine.cost_curve(), wake=wake
            )
        super().__init__(verifier.feeds, kv_connector, connect)
        self.verifier = verifier

    def take_update(self, now: float) -> BatchUpdate | None:
        update = self.verifier.take_update(now)
        if update is not None and self._kv_connector is not None:
            self._kv_connector.saver.on_update(update)
        return update

    def complete(self, result: BatchResult | None, now: float) -> tuple[StepOutput, StepReport]:
        completed = self.verifier.complete(result, now)
        if result is not None and self._kv_connector is not None:
            self._kv_connector.saver.on_step(result)
        self.wake()
        return completed

    async def _backfill(self, span: FeatureRange) -> bytes | None:
        return self.verifier.read_features(span)
