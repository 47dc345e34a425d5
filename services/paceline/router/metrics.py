"""The router's Prometheus metrics. Rounds and requests are recorded as they end; other state is polled.

Replicas share one metrics folder, so any of them reports the totals of all. Another replica's polled state, such as
its worker connections, is at most ``REFRESH_INTERVAL_S`` old.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from functools import cache, partial
from importlib import metadata

from paceline.common.config.router import VllmNames
from paceline.common.redis_client.availability import unavailable_by_use
from paceline.common.runtime.rpc.breaker import BreakerState
from paceline.common.runtime.rpc.status import status_of
from paceline.common.types.errors import Overloaded
from paceline.common.types.facts import AheadOutcome, RequestFact, RoundFact
from paceline.common.types.messages import TokenSource
from paceline.common.types.requests import Completed
from paceline.common.types.workers import Side
from paceline.router.rounds.counters import QueueTotals, WorkerState
from paceline.router.router import Router
from paceline.telemetry import metrics
from paceline.telemetry.exposition import render, render_vllm
from paceline.telemetry.registry import MetricRegistry, Scalar, SeriesKey

log = logging.getLogger(__name__)

REFRESH_INTERVAL_S = 1.0

# Target model, drafter, tokens drafted, verified and accepted, and the sources of the committed tokens.
# This is a plain tuple because it is built for every round, and a NamedTuple is slower to build.
_RoundShape = tuple[str, str, int, int, int, tuple[TokenSource, ...]]


class RouterMetrics:
    """The metrics of one replica. ``vllm_names`` selects where they are also served under vLLM's names."""

    def __init__(self, registry: MetricRegistry, vllm_names: VllmNames) -> None:
        self._registry = registry
        self._vllm_names = vllm_names
        self._router: Router | None = None
        self._scalar = cache(registry.scalar)  # advance_to() needs the same Scalar on every call
        self._model = cache(partial(_ModelSeries, registry))
        self._workers: dict[str, Callable[..., Scalar]] = {}  # one such cache per address, dropped with the worker
        self._positions: dict[tuple[str, str], list[tuple[Scalar, Scalar]]] = {}  # accepted and rejected, by position
        self._pending_rounds: Counter[_RoundShape] = Counter()  # expanded on refresh
        self._draft_wait = registry.histogram(metrics.PHASES, "draft")
        self._batch_wait = registry.histogram(metrics.PHASES, "batch")
        self._verify_wait = registry.histogram(metrics.PHASES, "verify")
        self._lost_rounds = registry.scalar(metrics.LOST_ROUNDS)
        # Export these at 0 from the start, or PromQL's increase() would miss their first increment.
        for metric in (metrics.MISSED_DRAFTS, metrics.LATE_DRAFT_TOKENS, metrics.ROUTER_TIME, metrics.NETWORK_TIME):
            registry.scalar(metric)
        registry.scalar(metrics.HIDDEN_DRAFT_TIME)
        for result in AheadOutcome:
            registry.scalar(metrics.AHEAD_ROUNDS, result.value)
        for side in Side:
            registry.scalar(metrics.REOPENED, side.value)
        for event in ("refused", "alert_lost"):
            registry.scalar(metrics.GUARDRAIL_DECISIONS, "guardrails", event)
        self._running = registry.scalar(metrics.RUNNING)
        self._waiting = registry.scalar(metrics.WAITING)
        registry.scalar(metrics.BUILD_INFO, "router", metadata.version("paceline")).set(1)

    def pages(self) -> Mapping[str, Callable[[], str]]:
        """Return the render function for each HTTP path."""
        pages = {"/metrics": partial(self._render, native=True, vllm=self._vllm_names == "within")}
        if self._vllm_names == "beside":
            pages["/metrics/vllm"] = partial(self._render, native=False, vllm=True)
        return pages

    def watch(self, router: Router) -> Router:
        """Poll the state of ``router`` from now on, and return it."""
        self._router = router
        return router

    async def refresh_periodically(self) -> None:
        """Keep this replica's values current, since a scrape may reach another replica."""
        while True:
            await asyncio.sleep(REFRESH_INTERVAL_S)
            try:
                self._refresh()
            except Exception:
                log.exception("failed to refresh the router's metrics; this is a bug")

    def request_ended(self, fact: RequestFact) -> None:
        outcome = fact.outcome
        if isinstance(outcome, Completed):
            label = outcome.finish.reason.name.lower()
        elif isinstance(outcome, Exception):
            label = status_of(outcome).code.name.lower()
        else:
            label = "cancelled"
        self._registry.scalar(metrics.REQUESTS, fact.model, label).inc()
        if (route := fact.request.route) is not None and route.failed and fact.delivered_tokens:
            self._registry.scalar(metrics.FALLBACKS, route.alias, route.failed[0].reason).inc()
        if not fact.model:
            return
        model = self._model(fact.model)
        if not isinstance(outcome, Overloaded):  # the autoscaler divides this by the completed requests
            model.prompt_tokens.inc(fact.prompt_tokens)
        if fact.queue_s is not None:
            model.queue_time.observe(fact.queue_s)
        if isinstance(outcome, Completed):
            model.duration.observe(fact.lasted_s)

    def count_warning(self, api: str, code: str) -> None:
        self._registry.scalar(metrics.REQUEST_WARNINGS, api, code).inc()

    def rounds_ended(self, facts: Iterable[RoundFact]) -> None:
        """Record a step. Its rounds share a few shapes and times, so each of those is recorded once, with a count."""
        shapes: list[_RoundShape] = []
        times = []
        gaps = []
        for fact in facts:
            committed = fact.committed
            if committed is None:
                self._lost_rounds.inc()
                continue
            verdict = committed.verdict
            model_id = verdict.verifier_model_id
            shapes.append(
                (model_id, committed.drafter, committed.drafted, verdict.verify_len, verdict.accepted, verdict.sources)
            )
            draft_us = fact.waits.draft_us
            had_drafts = committed.drafted > 0 or fact.missed_draft
            times.append((fact.lasted_s, draft_us, fact.waits.verify_us, had_drafts))
            if verdict.tokens:
                if committed.index:
                    gaps.append((model_id, fact.since_s, len(verdict.tokens)))
                else:
                    self._model(model_id).ttft.observe(fact.since_s)
            if (score := fact.late_score) is not None:
                series = partial(self._scalar, metrics.LATE_DRAFT_VERDICTS, model_id, score.drafter)
                series("accepted").inc(score.num_matching)
                series("rejected").inc(score.is_refuted)
        self._pending_rounds.update(shapes)
        for (model_id, gap_s, num_tokens), count in Counter(gaps).items():
            self._model(model_id).itl.observe(gap_s / num_tokens, num_tokens * count)
        for (lasted_s, draft_us, verify_us, had_drafts), count in Counter(times).items():
            if had_drafts:
                self._draft_wait.observe(draft_us / 1e6, count)
            batch_s = max(0.0, lasted_s - (draft_us + verify_us) / 1e6)  # rounding must not decrease the sum
            self._batch_wait.observe(batch_s, count)
            self._verify_wait.observe(verify_us / 1e6, count)

    def _render(self, *, native: bool, vllm: bool) -> str:
        self._refresh()
        totals = self._registry.totals()
        default_model = ""
        if self._router is not None:
            # The files of other replicas, including dead ones, may have series of workers that have left.
            current = {None, *self._workers}
            totals = {key: values for key, values in totals.items() if _worker_of(key) in current}
            default_model = next((model.model_id for model in self._router.models()), "")
        return (render("router", totals) if native else "") + (render_vllm(totals, default_model) if vllm else "")

    def _refresh(self) -> None:
        rounds, self._pending_rounds = self._pending_rounds, Counter()
        for shape, count in rounds.items():
            self._record_rounds(shape, count)
        if self._router is None:
            return
        stats = self._router.snapshot()
        scalar = self._scalar
        self._running.set(stats.under_way)
        self._waiting.set(stats.waiting)
        for totals in stats.overload_queues:
            _record_queue(totals, scalar)
        scalar(metrics.MISSED_DRAFTS).advance_to(stats.rounds.missed_drafts)
        scalar(metrics.LATE_DRAFT_TOKENS).advance_to(stats.rounds.late_draft_tokens)
        scalar(metrics.AHEAD_ROUNDS, AheadOutcome.HIT.value).advance_to(stats.rounds.ahead_hits)
        scalar(metrics.AHEAD_ROUNDS, AheadOutcome.MISS.value).advance_to(stats.rounds.ahead_misses)
        scalar(metrics.AHEAD_ROUNDS, AheadOutcome.ABSENT.value).advance_to(stats.rounds.ahead_absent)
        scalar(metrics.HIDDEN_DRAFT_TIME).advance_to(stats.rounds.hidden_draft_us / 1e6)
        for drafter, error in stats.calibration_errors:
            scalar(metrics.CALIBRATION_ERROR, drafter).set(error)
        scalar(metrics.ROUTER_TIME).advance_to(stats.rounds.router_us / 1e6)
        scalar(metrics.NETWORK_TIME).advance_to(stats.rounds.network_us / 1e6)
        scalar(metrics.REOPENED, "verifier").advance_to(stats.rounds.verifier_resyncs)
        scalar(metrics.REOPENED, "draft").advance_to(stats.rounds.draft_resyncs)
        scalar(metrics.AUDIT_RECORDS, "written").advance_to(stats.oversight.records_written)
        scalar(metrics.AUDIT_RECORDS, "dropped").advance_to(stats.oversight.records_dropped)
        scalar(metrics.UNAUDITED).advance_to(stats.oversight.unaudited_answers)
        scalar(metrics.LOST_SPANS).advance_to(stats.oversight.spans_lost)
        for rule, event, count in stats.oversight.rulings:
            scalar(metrics.GUARDRAIL_DECISIONS, rule, event).advance_to(count)
        scalar(metrics.GUARDRAIL_RULES_VALID).set(0 if stats.guardrails and stats.guardrails.refusal else 1)
        for use, is_unavailable in unavailable_by_use().items():
            scalar(metrics.REDIS_UNAVAILABLE, use).set(is_unavailable)
        if departed := self._workers.keys() - {state.address for state in stats.workers}:
            self._workers = {address: series for address, series in self._workers.items() if address not in departed}
            self._registry.retire(lambda key: _worker_of(key) in departed)
        for state in stats.workers:
            if state.address not in self._workers:
                self._workers[state.address] = cache(self._registry.scalar)
            _record_worker(state, self._workers[state.address])

    def _record_rounds(self, shape: _RoundShape, count: int) -> None:
        model_id, drafter, drafted, verified, accepted, sources = shape
        num_tokens = len(sources)
        model = self._model(model_id)
        model.verify_length.observe(verified, count)
        if num_tokens:  # all tokens but the last are accepted drafts
            model.committed[sources[-1]].inc(count)
            model.committed[TokenSource.ACCEPTED].inc(count * (num_tokens - 1))
        if not drafted:
            return

        def add(metric: metrics.Metric, amount: int, *labels: str) -> None:
            self._scalar(metric, model_id, drafter, *labels).inc(count * amount)

        add(metrics.DRAFT_TOKENS, accepted, "accepted")
        add(metrics.DRAFT_TOKENS, verified - accepted, "rejected")
        add(metrics.DRAFT_TOKENS, drafted - verified, "unverified")
        add(metrics.VERIFY_ROUNDS, 1 if verified else 0)
        add(metrics.VERIFY_ROUND_TOKENS, num_tokens if verified else 0)
        for verdict in ("accepted", "rejected"):  # from 0, so that PromQL sees the first increment
            add(metrics.LATE_DRAFT_VERDICTS, 0, verdict)
        positions = self._positions.setdefault((model_id, drafter), [])
        for position in range(len(positions), verified):
            series = partial(self._registry.scalar, metrics.DRAFT_POSITIONS, model_id, drafter, str(position))
            positions.append((series("accepted"), series("rejected")))
        for accepted_at_position, _ in positions[:accepted]:
            accepted_at_position.inc(count)
        if accepted < verified:
            positions[accepted][1].inc(count)


class _ModelSeries:
    def __init__(self, registry: MetricRegistry, model_id: str) -> None:
        self.duration = registry.histogram(metrics.DURATION, model_id)
        self.queue_time = registry.histogram(metrics.QUEUE_TIME, model_id)
        self.prompt_tokens = registry.scalar(metrics.PROMPT_TOKENS, model_id)
        self.ttft = registry.histogram(metrics.FIRST_TOKEN, model_id)
        self.itl = registry.histogram(metrics.INTER_TOKEN, model_id)
        self.verify_length = registry.histogram(metrics.VERIFY_LENGTH, model_id)
        self.committed = {
            source: registry.scalar(metrics.COMMITTED_TOKENS, model_id, source.name.lower()) for source in TokenSource
        }


def _record_queue(totals: QueueTotals, scalar: Callable[..., Scalar]) -> None:
    scalar(metrics.OVERLOAD_REQUESTS, totals.model, totals.stage).advance_to(totals.requests)
    scalar(metrics.OVERLOAD_TOKENS, totals.model, totals.stage).advance_to(totals.prefill_tokens)
    if totals.stage == "offered":
        scalar(metrics.HELD, totals.model).set(totals.held)


def _record_worker(state: WorkerState, scalar: Callable[..., Scalar]) -> None:
    worker = state.side, state.address
    link_state = "leaving" if state.leaving else "up" if state.up else "down"
    for name in ("up", "leaving", "down"):
        scalar(metrics.LINKS, *worker, name).set(name == link_state)
    scalar(metrics.LINK_SESSIONS, *worker).set(state.sessions)
    scalar(metrics.LINK_LOSSES, *worker).advance_to(state.link.losses)
    scalar(metrics.LINK_MESSAGES, *worker, "sent").advance_to(state.link.messages_sent)
    scalar(metrics.LINK_MESSAGES, *worker, "received").advance_to(state.link.messages_received)
    scalar(metrics.LINK_BYTES, *worker, "sent").advance_to(state.link.bytes_sent)
    scalar(metrics.LINK_BYTES, *worker, "received").advance_to(state.link.bytes_received)
    if state.side == Side.VERIFIER.value:
        scalar(metrics.KV_USAGE, state.address).set(state.kv_usage)
    else:
        for breaker in BreakerState:
            scalar(metrics.BREAKERS, state.address, breaker.value).set(breaker.value == state.breaker)


def _worker_of(key: SeriesKey) -> str | None:
    """Return the series' ``worker`` label, if it has one."""
    name, values = key
    return dict(zip(metrics.METRICS[name].labels, values, strict=True)).get("worker")
