"""Moves a delegating verifier's context features and KV blocks as its steps are committed."""

from collections.abc import Callable, Sequence

from paceline.cache.prefixes.tiers import TieredCache
from paceline.common.runtime.rpc.trust import Connect
from paceline.common.runtime.worker.service import Runner
from paceline.common.types.messages import StepReport
from paceline.engine.round_engine import BatchResult
from paceline.verifier.delegating.process.client import RemoteEngine
from paceline.verifier.delegating.verifier import DelegatingVerifier
from paceline.verifier.executor import Executor
from paceline.verifier.feeds import FeatureRange
from paceline.verifier.tiers.connector import KvConnector
from paceline.verifier.tiers.room import Room
from paceline.verifier.verifier import StepOutput

DEFAULT_PREFILL_TOKEN_S = 1e-4  # for an engine without a cost curve


class DelegatingExecutor(Executor):
    """``wake`` is called when a session's prefix has been loaded."""

    def __init__(
        self,
        verifier: DelegatingVerifier,
        engine: RemoteEngine,
        *,
        connect: Connect,
        tiers: TieredCache | None,
        wake: Callable[[], None],
    ) -> None:
        kv_connector = None
        self._cache_runners: list[Runner] = []
        if tiers is not None and (cache := engine.block_cache) is not None:
            token_s = min((seconds / rows for rows, seconds in engine.cost_curve()), default=DEFAULT_PREFILL_TOKEN_S)
            room = Room(verifier, engine.info.kv_tokens)
            kv_connector = KvConnector(verifier, cache, tiers, token_s=lambda: token_s, wake=wake, room=room)
            self._cache_runners.append(cache)
        super().__init__(verifier.feeds, kv_connector, connect)
        self.verifier = verifier

    @property
    def runners(self) -> Sequence[Runner]:
        return [*self._cache_runners, *super().runners]

    def complete(self, result: BatchResult | None, now: float) -> tuple[StepOutput, StepReport]:
        completed = self.verifier.complete(result, now)
        if self._kv_connector is not None:
            step = result or BatchResult()
            has_decodes = len(step.request_ids) > len(step.prefills)
            self._kv_connector.on_step(step.prefills, step.duration_s, has_decodes=has_decodes)
        self.wake()
        return completed

    async def _backfill(self, span: FeatureRange) -> bytes | None:
        return self.verifier.read_features(span)
