"""The verifier's Prometheus metrics. Step counters are updated after every step, and the rest on each scrape."""

from functools import cache, partial
from importlib import metadata

from paceline.cache.prefixes.tiers import TieredCache
from paceline.common.redis_client.availability import unavailable_by_use
from paceline.common.types.capabilities import NATIVE
from paceline.common.types.facts import StepRun
from paceline.common.types.workers import PROMPT_SOURCES
from paceline.telemetry import metrics
from paceline.telemetry.exposition import render
from paceline.telemetry.registry import MetricRegistry
from paceline.verifier.verifier import Verifier


class VerifierMetrics:
    def __init__(self, verifier: Verifier, tiers: TieredCache | None) -> None:
        self._verifier = verifier
        self._tiers = tiers
        registry = self._registry = MetricRegistry()
        self._steps = registry.histogram(metrics.STEPS)
        self._step_tokens = registry.scalar(metrics.STEP_ROWS)
        self._step_sessions = registry.scalar(metrics.STEP_SESSIONS)
        self._failed_steps = registry.scalar(metrics.FAILED_STEPS)
        self._preemptions = registry.scalar(metrics.PREEMPTIONS)
        self._recomputed = registry.scalar(metrics.RECOMPUTED_TOKENS)
        self._sessions = registry.scalar(metrics.SESSIONS)
        self._waiting = registry.scalar(metrics.ROUNDS_WAITING)
        self._kv_held = registry.scalar(metrics.KV_TOKENS, "held")
        self._kv_free = registry.scalar(metrics.KV_TOKENS, "free")
        self._cache_bytes = registry.scalar(metrics.CACHE_BYTES)
        self._cache_events = cache(partial(registry.scalar, metrics.CACHE_RECORDS))
        registry.scalar(metrics.SESSIONS_LIMIT).set(verifier.limits.max_open_sessions)
        is_native = verifier.info.capabilities.engine == NATIVE
        registry.scalar(metrics.STEP_ROWS_LIMIT).set(verifier.limits.step_tokens if is_native else 0)
        registry.scalar(metrics.BUILD_INFO, "verifier", metadata.version("paceline")).set(1)

    def record_step(self, run: StepRun) -> None:
        step = run.step
        if run.error:
            self._failed_steps.inc()
        self._steps.observe(step.duration_us / 1e6)
        self._step_tokens.inc(step.tokens)
        self._step_sessions.inc(step.sessions)
        self._preemptions.advance_to(step.preemptions)
        self._recomputed.advance_to(step.recomputed_tokens)

    def text(self) -> str:
        verifier = self._verifier
        kv_held = verifier.num_used_kv_tokens
        self._sessions.set(verifier.sessions)
        self._waiting.set(verifier.num_waiting_rounds)
        self._kv_held.set(kv_held)
        self._kv_free.set(verifier.info.kv_tokens - kv_held)
        for rows, step_s in verifier.step_costs:
            self._registry.scalar(metrics.STEP_COST, str(rows)).set(step_s)
        for tier, counts in (self._tiers.counters() if self._tiers is not None else {}).items():
            for event, count in counts.items():
                if event == "bytes":
                    self._cache_bytes.set(count)
                else:
                    self._cache_events(tier, event).advance_to(count)
        if self._tiers is not None:
            for source in PROMPT_SOURCES:
                self._registry.scalar(metrics.PROMPT_SOURCES, source).advance_to(self._tiers.prompt_tokens[source])
        for use, is_unavailable in unavailable_by_use().items():
            self._registry.scalar(metrics.REDIS_UNAVAILABLE, use).set(is_unavailable)
        return render("verifier", self._registry.totals())
