"""The router: admits requests, resolves their defaults and streams their events to the frontends.

``generation`` serves a request, ``rounds`` schedules the rounds, and ``driver`` owns the connections to the workers.
"""

import asyncio
import heapq
import math
import random
import time
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import asdict, replace
from typing import Any

from paceline.common.config.router import RouterConfig
from paceline.common.runtime.rpc.trust import Trust
from paceline.common.runtime.threads.shares import Shares
from paceline.common.types.errors import (
    Leaving,
    NotFound,
    PacelineError,
    Unavailable,
)
from paceline.common.types.facts import RequestFact
from paceline.common.types.requests import (
    EACH_ROUND,
    UNRESTRICTED,
    Chunk,
    Event,
    Model,
    Quota,
    Request,
    Started,
    StreamEvent,
)
from paceline.common.types.workers import Side
from paceline.router.affinity_index import AffinityIndex
from paceline.router.auditor import content_policy
from paceline.router.chat.formats import format_status
from paceline.router.driver import Driver
from paceline.router.generation import Generation, GenerationContext
from paceline.router.guardrail_monitor import check_guardrails
from paceline.router.images.chat import ChatImages
from paceline.router.monitors import Monitors
from paceline.router.pacer import StreamPacer
from paceline.router.placement.fair_queue import FairQueue, Tenant
from paceline.router.placement.start import LatencyTargets
from paceline.router.preparation import Preparation, PreparationContext
from paceline.router.rounds.actions import RoundObserver
from paceline.router.rounds.counters import RouterStats, TenantState
from paceline.router.rounds.policy import RoundPolicy
from paceline.router.rounds.records import best_effort
from paceline.router.rounds.rounds import Rounds
from paceline.router.rounds.workers.table import Workers
from paceline.router.routes.model_aliases import alias_cards
from paceline.router.routes.table import RouteTable
from paceline.router.sessions import Sessions
from paceline.router.spans import NoSpans, RouterSpans
from paceline.router.tenants.admission import Admission
from paceline.router.tenants.auth import OPEN, Keys
from paceline.router.tenants.meter import Meter
from paceline.router.tenants.metering import Metering
from paceline.router.tenants.storage import TenantStorage
from paceline.router.validation import DEFAULT_CONTEXT_LENGTH
from paceline.speculation.steering import Steering
from paceline.text.chat_format import ChatFormat
from paceline.text.codec import TextCodec
from paceline.text.output_processor import TokenReader
from paceline.text.pool import TextPool

CONNECT_TIMEOUT_S = 10.0
SETTLE_S = 1.0  # how long connect() waits for the other workers once a verifier is up
MAX_REPORTED_TENANTS = 16
# With the bodies that are being read and the largest decoded image, these must fit the chart's limit of 2 GiB.
MAX_IMAGE_BYTES = 320 << 20  # of all requests' files, which are kept for a failover
RESERVED_IMAGE_BYTES = 32 << 20  # in addition, for other tenants
_SHUTTING_DOWN = "this router is shutting down; retry or resume the request on another"


def _latency_targets(config: RouterConfig) -> LatencyTargets | None:
    if not config.has_latency_target:
        return None
    return LatencyTargets(
        ttft_s=(config.target_ttft_ms or math.inf) / 1e3,
        itl_s=(config.target_itl_ms or math.inf) / 1e3,
        queue_timeout_s=config.queue_timeout_s,
    )


def _round_policy(config: RouterConfig) -> RoundPolicy:
    return RoundPolicy(
        draft_deadline_s=None if config.draft_deadline_ms is None else config.draft_deadline_ms / 1e3,
        heartbeat_timeout_s=config.heartbeat_timeout_ms / 1e3,
        open_timeout_s=2 * config.heartbeat_timeout_ms / 1e3,
        grace_s=2 * config.reconnect_max_s,
        retry_max_s=config.reconnect_max_s,
        default_draft_tokens=config.default_draft_tokens,
        max_lookup_tokens=config.max_lookup_tokens,
        credit=config.credit,
        cohorts=config.cohorts or 1,
        affinity=config.affinity,
        affinity_prefixes=config.affinity_prefixes,
        draft_ahead=config.draft_ahead,
    )


def _tenant_state(name: str, tenant: Tenant) -> TenantState:
    num_running = tenant.num_tickets - tenant.num_waiting
    return TenantState(name, tenant.quota.weight, num_running, tenant.num_waiting, tenant.num_refused)


class Router:
    """Serves requests with the configured workers, as a ``Backend``. Create it with ``connect``, on one event loop.

    Args:
        keys: those of the frontends, whose budgets and rate limits the router keeps.
        clock: monotonic seconds.
        rng: source of seeds and ids; by default the operating system's.
        texts: tokenises long texts. The caller closes a pool it passes in; by default the router owns one.
        on_round: called when a round ends.
        on_request: called when a request ends.
    """

    def __init__(
        self,
        config: RouterConfig,
        *,
        keys: Keys = OPEN,
        clock: Callable[[], float] = time.monotonic,
        rng: random.Random | None = None,
        spans: RouterSpans | None = None,
        texts: TextPool | None = None,
        on_round: RoundObserver | None = None,
        on_request: Callable[[RequestFact], None] | None = None,
    ) -> None:
        # Check the files first: a half-constructed router cannot be closed, and would leak tasks on every retry.
        Trust.of(config)
        check_guardrails(config)
        self.config = config
        self._clock = clock
        self._rng = rng or random.SystemRandom()
        self._spans: RouterSpans = spans or NoSpans()
        self.router_id = f"router-{self._rng.getrandbits(64):016x}"
        policy = _round_policy(config)
        self._workers = Workers(draft_deadline_s=policy.draft_deadline_s, breaker_max_s=config.reconnect_max_s)
        self._routes = RouteTable(config, self._workers) if config.routes_file else None
        self._storage = TenantStorage(config, keys)
        self._monitors = Monitors(
            config,
            self.router_id,
            self._spans,
            steer=self._steer,
            known_names=lambda: (self._workers.drafter_names(), keys.tenants),
        )
        span_observers = tuple(self._spans.observers)
        telemetry = [best_effort(observer) for observer in (*span_observers, on_round) if observer is not None]
        self._queue = FairQueue(config.max_sessions, config.max_waiting, _latency_targets(config))
        self._rounds = Rounds(
            policy,
            self._workers,
            queue=self._queue,
            observers=(*telemetry, *self._monitors.observers),
            traced=bool(span_observers),
            perf=time.perf_counter,
        )
        self._texts = texts or TextPool()
        self._owns_texts = texts is None
        self._affinity = AffinityIndex(config.affinity_redis) if config.affinity and config.affinity_redis else None
        pacer = StreamPacer(config.stream_merge_ms / 1e3, asyncio.get_running_loop())
        self._sessions = Sessions(self._rounds, self._monitors, self._affinity, pacer, flush=self._flush, clock=clock)
        self._driver = Driver(
            config,
            self._rounds,
            self._sessions.deliver,
            router_id=self.router_id,
            clock=clock,
            rng=self._rng,
            pool=self._texts,
        )
        admission = Admission(self._queue, clock, self._queue_changed)
        self._metering = Metering(admission, self._storage.ledger, self._storage.receipts, config.max_waiting)
        preparation = PreparationContext(
            config=config,
            workers=self._workers,
            codecs=self._driver.codecs.get,
            texts=self._texts,
            images=self._driver.images,
            routes=self._routes,
            affinity=self._affinity,
            models=self.models,
            rng=self._rng,
            clock=clock,
        )
        self._context = GenerationContext(
            preparation,
            self._metering,
            self._sessions,
            self._monitors,
            self._spans,
            on_request,
            Shares(MAX_IMAGE_BYTES, RESERVED_IMAGE_BYTES),
        )
        self._generations: dict[Meter, Generation] = {}  # until the meter is closed
        self._request_ended = asyncio.Event()
        self._closed = False

    @classmethod
    async def connect(cls, config: RouterConfig, *, timeout_s: float = CONNECT_TIMEOUT_S, **options: Any) -> Router:
        """Connect to the workers and return once a verifier is up. ``options`` are the constructor's.

        Unreachable workers are retried for the router's lifetime. Raises Unavailable if no verifier is up in time.
        A failed or cancelled attempt stops everything it started and leaves its arguments usable for a retry.
        """
        router = cls(config, **options)
        try:
            await router._start(timeout_s)
        except BaseException:
            await asyncio.shield(router.close())
            raise
        return router

    async def _start(self, timeout_s: float) -> None:
        workers = self._workers
        self._driver.start()
        if self._routes is not None:
            await self._routes.start()
        if self._affinity is not None:
            await self._affinity.start()
        if not await self._driver.wait_until(lambda: workers.num_up(Side.VERIFIER) > 0, timeout_s):
            raise Unavailable(f"no verifier is reachable ({self._driver.connection_errors(Side.VERIFIER)})")
        await self._driver.wait_until(lambda: sum(map(workers.num_up, Side)) == self._driver.num_links, SETTLE_S)
        if self._monitors.auditor is not None:
            await self._monitors.auditor.writer.open()
        await self._storage.start()
        self._metering.start()
        await self._monitors.start()  # last, so that retries while no verifier is up do not repeat its alerts

    async def close(self, grace_s: float = 0.0) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(grace_s):
                while self._generations or self._queue.num_tickets:
                    self._request_ended.clear()
                    await self._request_ended.wait()
        if self._closed:
            return
        self._closed = True
        error = Leaving(_SHUTTING_DOWN)
        self._metering.interrupt_all(error)
        self._sessions.fail_all(error)
        await self._driver.close()
        if self._affinity is not None:
            await self._affinity.aclose()
        if self._routes is not None:
            await self._routes.close()
        await self._metering.close()
        await self._storage.close()
        await self._monitors.close()
        if self._owns_texts:
            self._texts.close()

    def models(self, tenant: str = "", quota: Quota = UNRESTRICTED) -> list[Model]:
        """List the served models that the tenant may use, then its routes, then their aliases."""
        served = [model for model in self._workers.models() if quota.permits(model.model_id)]
        listed = served if self._routes is None else self._routes.with_aliases(served, tenant, quota)
        return listed + alias_cards(listed, self.config.model_aliases)

    def longest_context(self) -> int:
        return max(self._workers.context_lengths(), default=DEFAULT_CONTEXT_LENGTH)

    def _without_alias(self, request: Request) -> Request:
        """A model or a route takes precedence over an alias of the same name."""
        name, aliases = request.model, self.config.model_aliases
        if name not in aliases or self._workers.knows(name) or (self._routes is not None and name in self._routes):
            return request
        return replace(request, model=aliases[name])

    async def generate(self, request: Request, meter: Meter | None = None) -> AsyncGenerator[Event]:
        """As ``stream``, but yield each round at once and unparsed, for callers in this process that time rounds."""
        async with aclosing(self.stream(replace(request, delivery=EACH_ROUND), meter)) as events:
            async for event in events:
                yield event.rounds[0] if isinstance(event, Chunk) else event

    def stream(self, request: Request, meter: Meter | None = None) -> AsyncGenerator[StreamEvent]:
        """Yield Started, the chunks of the output, then Completed. Closing the generator releases the session.

        The choices of one client request share its ``meter``.

        Raises:
            NotFound: the model is not served, or the tenant may not use it.
            StaleLease: the session was resumed under a newer lease.
            Unavailable: no verifier can continue the request.
            Overloaded: the queue is full, or the tenant has used its budget.
            InvalidRequest, DeadlineExceeded: a field is invalid, or the request timed out.
        """
        request = replace(
            self._without_alias(request),
            request_id=request.request_id or f"r-{self._rng.getrandbits(96):024x}",
            content=content_policy(self.config, request),
        )
        return self._generate(request, meter or Meter())

    async def _generate(self, request: Request, meter: Meter) -> AsyncGenerator[StreamEvent]:
        generation = self._generations.get(meter) or self._open(meter)
        choice = meter.add_choice(request)
        try:
            try:
                self._metering.take_over(choice)
                async with aclosing(await generation.events(request, choice)) as events:
                    async for event in events:
                        yield event
            finally:
                self._metering.end(choice)
                self._request_ended.set()
        except PacelineError:
            await generation.bill.saved()  # the client may resume at once
            raise

    def _open(self, meter: Meter) -> Generation:
        def forget() -> None:
            del self._generations[meter]
            self._request_ended.set()

        meter.requests = [self._without_alias(request) for request in meter.requests]  # they are sized together
        generation = self._generations[meter] = Generation(self._context, meter)
        meter.when_closed(forget)
        if self._closed:
            meter.interrupt(Leaving(_SHUTTING_DOWN))
        return generation

    def token_reader(self, started: Started, prompt: Sequence[int]) -> TokenReader | None:
        try:
            codec, _ = self.codec(started.model, started.model_digest)
        except NotFound:  # its last verifier has just left
            return None
        return codec.detokenizer(prompt, special=True) if codec else None

    async def tokenizer_model(self, request: Request) -> str:
        request = self._without_alias(request)
        return request.model if self._routes is None else await self._routes.tokenizer_model(request)

    def codec(self, model: str, model_digest: str = "") -> tuple[TextCodec | None, int]:
        info = self._workers.resolve(model, model_digest=model_digest)
        return self._driver.codecs.get(info.codec_fingerprint), info.context_length

    def chat_format(self, model: str) -> ChatFormat:
        return self._driver.chat_format(self._workers.resolve(model))

    async def prepare_images(self, request: Request) -> ChatImages:
        return await Preparation(self._context.preparation).images(request)

    def record_rejection(self, request: Request, error: PacelineError) -> None:
        request = replace(request, content=content_policy(self.config, request))
        span = self._spans.start_request(request)
        self._spans.end_request(span, error)
        if self._monitors.auditor is not None:
            self._monitors.auditor.request_ended(RequestFact(request=request, trace=span.trace(), outcome=error))

    def num_requests(self, tenant: str) -> int:
        active = self._queue.active.get(tenant)
        return 0 if active is None else active.num_tickets

    def refusal(self) -> str:
        return "" if self._monitors.auditor is None else self._monitors.auditor.refusal

    def stats(self) -> Mapping[str, Any]:
        snapshot = self.snapshot()
        names = ("messages", "messages_per_token", "sessions_per_message", "router_share")
        audit = {} if self._monitors.auditor is None else {"audit_failure": self._monitors.auditor.writer.failure}
        affinity = [replace(self._affinity.state(), name="affinity")] if self._affinity else []
        redis = [asdict(state) for state in (*self._driver.redis_states(), *affinity, *self._storage.redis_states())]
        stats = asdict(snapshot) | {name: getattr(snapshot, name) for name in names} | {"redis": redis} | audit
        if self._routes is not None:
            stats["routes"] = self._routes.status()
        if self._monitors.learning is not None:
            drafts = self._workers.draft_workers.values()
            stats["learning"] = self._monitors.learning.status(worker.info for worker in drafts if worker.up)
        served = (self._workers.resolve(model.model_id) for model in self._workers.models() if model.verifiers)
        formats = {info.model_id: self._driver.chat_format(info) for info in served}
        stats["chat_formats"] = format_status(formats, self.config)
        return stats | self._storage.stats()

    def snapshot(self) -> RouterStats:
        busiest = heapq.nlargest(MAX_REPORTED_TENANTS, self._queue.active.items(), lambda item: item[1].num_tickets)
        return RouterStats(
            under_way=self._queue.num_tickets - self._queue.num_waiting,
            waiting=self._queue.num_waiting,
            tenants=tuple(_tenant_state(name, tenant) for name, tenant in busiest),
            rounds=replace(self._rounds.counters),
            workers=self._driver.workers(),
            leases=self._rounds.leases(),
            oversight=self._monitors.counters(),
            guardrails=self._monitors.guardrail_status(),
            calibration_errors=self._rounds.calibration_errors(),
            modes=self._rounds.modes(),
            overload_queues=self._rounds.queue_totals(),
        )

    def _steer(self, steering: Steering) -> None:
        if not self._closed:
            self._rounds.steer(steering, self._clock())
            self._driver.flush()

    def _queue_changed(self) -> None:
        if not self._closed:
            self._rounds.watch_queue(self._clock())
            self._driver.flush()

    def _flush(self) -> None:
        self._driver.flush()
