"""Runs a delegating verifier's steps on its engine."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from paceline.engine.round_engine import BatchResult, RoundBatch, RoundEngine
from paceline.runtime.worker import Runner
from paceline.types.messages import SessionOpen
from paceline.verifier.delegating.verifier import DelegatingVerifier
from paceline.verifier.verifier import RoundOutput


class DelegatingExecutor:
    """Implements ``step_loop.Executor``."""

    def __init__(self, verifier: DelegatingVerifier, engine: RoundEngine) -> None:
        self._verifier = verifier
        self._engine = engine

    @property
    def runners(self) -> Sequence[Runner]:
        return ()

    def on_open(self, opening: SessionOpen) -> None:
        pass

    def wake(self) -> None:
        pass

    def prepare(self, plan: RoundBatch) -> Callable[[], BatchResult]:
        return partial(self._engine.step, plan)

    def complete(self, plan: RoundBatch, outcome: BatchResult, now: float) -> tuple[list[RoundOutput], float]:
        return self._verifier.complete(plan, outcome, now), outcome.duration_s

    async def flush(self) -> None:
        pass
