"""The verifier's Prometheus metrics. Step counters are updated after every step, and the rest on each scrape."""

from __future__ import annotations

from importlib import metadata

from paceline.cache.tiers import TieredCache
from paceline.telemetry import metrics
from paceline.telemetry.exposition import exposition
from paceline.telemetry.series import Book, Follower
from paceline.types.facts import StepRun
from paceline.verifier.verifier import Verifier


class VerifierMetrics:
    def __init__(self, verifier: Verifier, tiers: TieredCache | None) -> None:
        self._verifier = verifier
        self._tiers = tiers
        book = self._book = Book()
        self._steps = book.histogram(metrics.STEPS)
        self._step_tokens = book.number(metrics.STEP_ROWS)
        self._step_sessions = book.number(metrics.STEP_SESSIONS)
        self._failed_steps = book.number(metrics.FAILED_STEPS)
        self._preemptions = book.follower(metrics.PREEMPTIONS)
        self._recomputed = book.follower(metrics.RECOMPUTED_TOKENS)
        self._sessions = book.number(metrics.SESSIONS)
        self._waiting = book.number(metrics.ROUNDS_WAITING)
        self._kv_held = book.number(metrics.KV_TOKENS, "held")
        self._kv_free = book.number(metrics.KV_TOKENS, "free")
        self._cache_bytes = book.number(metrics.CACHE_BYTES)
        self._cache_events: dict[tuple[str, str], Follower] = {}
        book.number(metrics.BUILD_INFO, "verifier", metadata.version("paceline")).set(1)

    def record_step(self, run: StepRun) -> None:
        step = run.step
        if run.error:
            self._failed_steps.add()
        self._steps.observe(step.duration_us / 1e6)
        self._step_tokens.add(step.tokens)
        self._step_sessions.add(step.sessions)
        self._preemptions.follow(step.preemptions)
        self._recomputed.follow(step.recomputed_tokens)

    def text(self) -> str:
        """Render the current values in the Prometheus text format."""
        verifier = self._verifier
        kv_held = verifier.kv_held
        self._sessions.set(verifier.sessions)
        self._waiting.set(verifier.num_waiting_rounds)
        self._kv_held.set(kv_held)
        self._kv_free.set(verifier.info.kv_tokens - kv_held)
        for tier, counts in (self._tiers.counters() if self._tiers is not None else {}).items():
            for event, count in counts.items():
                if event == "bytes":
                    self._cache_bytes.set(count)
                else:
                    self._follower(tier, event).follow(count)
        return exposition(metrics.of("verifier"), self._book.totals())

    def _follower(self, tier: str, event: str) -> Follower:
        follower = self._cache_events.get((tier, event))
        if follower is None:
            follower = self._cache_events[tier, event] = self._book.follower(metrics.CACHE_RECORDS, tier, event)
        return follower
