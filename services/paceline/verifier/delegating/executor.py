"""Runs a delegating verifier's steps on its engine, and moves their context features and KV blocks."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from paceline.engine.round_engine import BatchResult, RoundBatch, RoundEngine
from paceline.runtime.trust import Connect
from paceline.runtime.worker import Runner
from paceline.types.messages import SessionOpen
from paceline.verifier.delegating.kv_connector import DelegatingKvConnector
from paceline.verifier.delegating.verifier import DelegatingVerifier
from paceline.verifier.feature_sender import FeatureSender
from paceline.verifier.feeds import FeatureRange
from paceline.verifier.verifier import RoundOutput


class DelegatingExecutor:
    """Implements ``step_loop.Executor``."""

    def __init__(
        self,
        verifier: DelegatingVerifier,
        engine: RoundEngine,
        *,
        connect: Connect,
        kv_connector: DelegatingKvConnector | None = None,
    ) -> None:
        self._kv_connector = kv_connector
        self._verifier = verifier
        self._engine = engine
        self._feature_sender = FeatureSender(verifier.feeds, self._backfill, connect=connect)

    @property
    def runners(self) -> Sequence[Runner]:
        return [self._feature_sender] if self._kv_connector is None else [self._feature_sender, self._kv_connector]

    def on_open(self, opening: SessionOpen) -> None:
        if self._kv_connector is not None:
            self._kv_connector.start_load(opening)

    def wake(self) -> None:
        self._feature_sender.wake()

    def prepare(self, plan: RoundBatch) -> Callable[[], BatchResult]:
        return partial(self._execute, plan)

    def complete(self, plan: RoundBatch, outcome: BatchResult, now: float) -> tuple[list[RoundOutput], float]:
        outputs = self._verifier.complete(plan, outcome, now)
        if self._kv_connector is not None:
            self._kv_connector.on_step(plan, outcome)
        self.wake()
        return outputs, outcome.duration_s

    async def flush(self) -> None:
        if self._kv_connector is not None:
            await self._kv_connector.flush()

    def _execute(self, plan: RoundBatch) -> BatchResult:
        try:
            return self._engine.step(plan)
        except BaseException:
            if self._kv_connector is not None:
                self._kv_connector.engine_failed = True
            raise

    async def _backfill(self, span: FeatureRange) -> bytes | None:
        return self._verifier.read_features(span)
