"""Prometheus metrics of a draft worker."""

from collections.abc import Callable
from functools import cache
from importlib import metadata

from paceline.common.redis_client.availability import unavailable_by_use
from paceline.common.types.facts import DraftRun
from paceline.draft.worker import DraftWorker
from paceline.telemetry import metrics
from paceline.telemetry.exposition import render
from paceline.telemetry.registry import MetricRegistry


class DraftMetrics:
    def __init__(self, worker: DraftWorker, used_kv_tokens: Callable[[], int] = lambda: 0) -> None:
        self._used_kv_tokens = used_kv_tokens
        self._worker = worker
        registry = self._registry = MetricRegistry()
        self._sessions = registry.scalar(metrics.SESSIONS)
        self._kv_tokens = registry.scalar(metrics.DRAFT_KV_TOKENS)
        self._runs = cache(
            lambda name: (
                registry.histogram(metrics.DRAFT_RUNS, name),
                registry.scalar(metrics.PROPOSED_TOKENS, name),
                registry.scalar(metrics.FAILED_DRAFT_RUNS, name),
            )
        )
        self._ahead = cache(
            lambda name: (registry.scalar(metrics.AHEAD_TIME, name), registry.scalar(metrics.AHEAD_CANDIDATES, name))
        )
        for name in worker.drafters:  # a learned version may add `auto` later
            self._runs(name)
            self._ahead(name)
        registry.scalar(metrics.BUILD_INFO, "draft", metadata.version("paceline")).set(1)

    def run_ended(self, run: DraftRun) -> None:
        duration_s, proposed, failed = self._runs(run.drafter)
        proposed.inc(run.num_nodes + sum(part.drafted for part in run.parts))
        elapsed_s = (run.end_ns - run.start_ns) / 1e9
        # The autoscaler reads the runs' duration as demand, and drafting ahead would fill any number of workers.
        needed_s = min(run.needed_s, elapsed_s) if run.ahead else elapsed_s
        if needed_s or not run.ahead:
            duration_s.observe(needed_s)
        if run.ahead:
            seconds, branches = self._ahead(run.drafter)
            seconds.inc(elapsed_s - needed_s)
            branches.inc(run.num_branches)
        if run.error:
            failed.inc()

    def text(self) -> str:
        self._sessions.set(self._worker.sessions)
        self._kv_tokens.set(self._used_kv_tokens())
        for use, is_unavailable in unavailable_by_use().items():
            self._registry.scalar(metrics.REDIS_UNAVAILABLE, use).set(is_unavailable)
        return render("draft", self._registry.totals())
