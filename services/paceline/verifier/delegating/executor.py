"""Runs a delegating verifier's steps on its engine, and moves their context features and KV blocks."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial

from paceline.engine.round_engine import BatchResult, RoundBatch, RoundEngine
from paceline.runtime.rpc.trust import Connect
from paceline.runtime.worker.service import Runner
from paceline.verifier.delegating.kv_connector import DelegatingKvConnector
from paceline.verifier.delegating.verifier import DelegatingVerifier
from paceline.verifier.executor import Executor
from paceline.verifier.feeds import FeatureRange
from paceline.verifier.verifier import StepOutput

CHECK_INTERVAL_S = 1.0


class _EngineWatch:
    """Ends an idle verifier whose engine has died, which would otherwise look healthy."""

    def __init__(self, engine: RoundEngine) -> None:
        self._engine = engine

    async def run(self) -> None:
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            self._engine.check()

    def close(self) -> None:
        pass


class DelegatingExecutor(Executor[RoundBatch, BatchResult]):
    _kv_connector: DelegatingKvConnector | None

    def __init__(
        self,
        verifier: DelegatingVerifier,
        engine: RoundEngine,
        *,
        connect: Connect,
        kv_connector: DelegatingKvConnector | None = None,
    ) -> None:
        super().__init__(verifier.feeds, kv_connector, connect)
        self._verifier = verifier
        self._engine = engine

    @property
    def runners(self) -> Sequence[Runner]:
        return [*super().runners, _EngineWatch(self._engine)]

    def prepare(self, plan: RoundBatch) -> Callable[[], BatchResult]:
        return partial(self._execute, plan)

    def complete(self, plan: RoundBatch, outcome: BatchResult, now: float) -> tuple[StepOutput, float]:
        output = self._verifier.complete(plan, outcome, now)
        if self._kv_connector is not None:
            self._kv_connector.on_step(plan, outcome)
        self.wake()
        return output, outcome.duration_s

    def _execute(self, plan: RoundBatch) -> BatchResult:
        try:
            return self._engine.step(plan)
        except BaseException:
            if self._kv_connector is not None:
                self._kv_connector.engine_failed = True
            raise

    async def _backfill(self, span: FeatureRange) -> bytes | None:
        return self._verifier.read_features(span)
