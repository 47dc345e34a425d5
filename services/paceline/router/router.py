"""The router: admits requests, resolves their defaults and streams their events to the frontends.

``rounds`` schedules the rounds, and ``driver`` owns the connections to the workers.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import asdict, replace
from functools import partial
from typing import Any

from paceline.config.router import RouterConfig
from paceline.rounds.actions import RoundObserver
from paceline.rounds.counters import RouterStats
from paceline.rounds.policy import RoundPolicy
from paceline.rounds.prediction import PredictionUsage
from paceline.rounds.rounds import Rounds
from paceline.rounds.session import SessionSpec
from paceline.rounds.steering import Steering
from paceline.rounds.workers import Workers
from paceline.router.affinity_index import AffinityIndex
from paceline.router.audit import content_policy
from paceline.router.chat.turn import ChatTurn
from paceline.router.driver import Driver
from paceline.router.event_queue import EventQueue, already_finished
from paceline.router.fallback import generate_with_fallbacks
from paceline.router.guardrail_monitor import check_guardrails
from paceline.router.monitors import Monitors
from paceline.router.prediction import count_usage, start_usage
from paceline.router.resolve import engine_options, resolve, resolve_model, texts_to_encode
from paceline.router.route_table import RouteTable
from paceline.router.spans import NoSpans, RouterSpans
from paceline.router.tenants.admission import Admission, ConcurrencySlots, Ticket, Work, estimate_max_work
from paceline.router.tenants.auth import OPEN, Keys
from paceline.router.tenants.storage import TenantStorage
from paceline.runtime.trust import Trust
from paceline.text.chat_format import ChatFormat
from paceline.text.codec import TextCodec
from paceline.text.encoding import NO_TEXTS, EncodedTexts, RequestTexts, require_text_fits
from paceline.text.output_processor import TokenReader
from paceline.text.pool import TextPool
from paceline.types.errors import (
    DeadlineExceeded,
    InvalidRequest,
    Leaving,
    NotFound,
    PacelineError,
    StaleLease,
    Unavailable,
)
from paceline.types.facts import RequestFact
from paceline.types.messages import Finish
from paceline.types.requests import UNRESTRICTED, Committed, Completed, Event, Model, Quota, Request, Started
from paceline.types.workers import Side, VerifierInfo

CONNECT_TIMEOUT_S = 10.0
SETTLE_S = 1.0  # how long connect() waits for the other workers once a verifier is up
MIN_TIMEOUT_S = 0.001  # a request's timeout of 0 would mean the default
MAX_REPORTED_TENANTS = 16
_SHUTTING_DOWN = "this router is shutting down; retry or resume the request on another"


def _round_policy(config: RouterConfig) -> RoundPolicy:
    return RoundPolicy(
        draft_deadline_s=None if config.draft_deadline_ms is None else config.draft_deadline_ms / 1e3,
        heartbeat_timeout_s=config.heartbeat_timeout_ms / 1e3,
        open_timeout_s=2 * config.heartbeat_timeout_ms / 1e3,
        grace_s=2 * config.reconnect_max_s,
        retry_max_s=config.reconnect_max_s,
        default_draft_tokens=config.default_draft_tokens,
        max_lookup_tokens=config.max_lookup_tokens,
        cohorts=config.cohorts,
        affinity=config.affinity,
        draft_ahead=config.draft_ahead,
        max_draft_leaves=config.max_draft_leaves,
    )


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
        self._budgets = self._storage.ledger
        self._on_request = on_request
        self._monitors = Monitors(config, self.router_id, self._spans, steer=self._steer)
        span_observers = tuple(self._spans.observers)
        self._rounds = Rounds(
            policy,
            self._workers,
            observers=(*span_observers, *self._monitors.observers, *((on_round,) if on_round else ())),
            traced=bool(span_observers),
            perf=time.perf_counter,
        )
        self._driver = Driver(config, self._rounds, self._deliver, router_id=self.router_id, clock=clock, rng=self._rng)
        self._texts = texts or TextPool()
        self._owns_texts = texts is None
        self._affinity = AffinityIndex(config.affinity_redis) if config.affinity and config.affinity_redis else None
        self._slots = ConcurrencySlots(config.max_sessions, config.max_waiting)
        self._admission = Admission(self._slots, clock)
        self._queues: dict[str, EventQueue] = {}
        self._facts: dict[str, RequestFact] = {}  # of running requests, by session id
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
        await self._monitors.start()  # last, so that retries while no verifier is up do not repeat its alerts

    async def close(self, grace_s: float = 0.0) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(grace_s):
                while self._slots.num_running:
                    self._request_ended.clear()
                    await self._request_ended.wait()
        self._closed = True
        error = Leaving(_SHUTTING_DOWN)
        for session_id, queue in list(self._queues.items()):
            queue.fail(error)
            self._rounds.cancel(session_id, self._clock())
        await self._driver.close()
        if self._affinity is not None:
            await self._affinity.aclose()
        if self._routes is not None:
            await self._routes.close()
        await self._storage.close()
        await self._monitors.close()
        if self._owns_texts:
            self._texts.close()

    def models(self, tenant: str = "", quota: Quota = UNRESTRICTED) -> list[Model]:
        """List the served models that the tenant may use, then the aliases of its routes."""
        served = [model for model in self._workers.models() if quota.permits(model.model_id)]
        return served if self._routes is None else self._routes.with_aliases(served, tenant, quota)

    def generate(self, request: Request) -> AsyncGenerator[Event, None]:
        """Yield Started, one Committed per round, then Completed. Closing the generator releases the session.

        Raises:
            NotFound: the model is not served, or the tenant may not use it.
            StaleLease: the session was resumed under a newer lease.
            Unavailable: no verifier can continue the request.
            Overloaded: the queue is full, or the tenant has used its budget.
            InvalidRequest, DeadlineExceeded: a field is invalid, or the request timed out.
        """
        request = replace(
            request,
            request_id=request.request_id or f"r-{self._rng.getrandbits(96):024x}",
            content=content_policy(self.config, request),
        )
        return self._generate(request) if self._routes is None else self._generate_routed(request, self._routes)

    async def _generate_routed(self, request: Request, routes: RouteTable) -> AsyncGenerator[Event, None]:
        deadline = self._clock() + (request.timeout_s or self.config.request_timeout_s)
        if (chosen := await routes.choose(request)) is not None:
            events = generate_with_fallbacks(
                request,
                *chosen,
                generate=self._generate,
                is_up=lambda model: self._workers.serves(model, ()),
                time_left_s=lambda: max(deadline - self._clock(), MIN_TIMEOUT_S),
            )
        else:
            events = self._generate(request)
        async with aclosing(events):
            async for event in events:
                yield event

    async def _generate(self, request: Request) -> AsyncGenerator[Event, None]:
        """Serve a request with the one model that it names."""
        arrived_at, auditor = self._clock(), self._monitors.auditor
        deadline = arrived_at + (request.timeout_s or self.config.request_timeout_s)
        span = self._spans.start_request(request, self._monitors.versions())
        fact = RequestFact(request=request, trace=span.trace())
        outcome: Completed | BaseException | None = None
        try:
            model, codec, turn, texts = self._precheck(request)
            fact.model = model.model_id
            await self._budgets.check(request.tenant, request.quota.budgets)
            max_work = estimate_max_work(request, texts, self.config.max_tokens_limit or model.context_length)
            ticket = Ticket(request.tenant, request.quota, max_work)
            await self._admission.acquire(ticket, deadline - self._clock())
            fact.admitted_s = self._clock() - arrived_at
            spec = queue = None
            actual_work = Work(max_work.prompt_tokens)
            try:
                spec, finish = await self._resolve(turn, model, codec, texts, deadline)
                spec = replace(spec, deadline=deadline, trace=span.trace(), arrived_at=arrived_at)
                prediction_usage = await start_usage(spec)
                request.charge(len(spec.prompt))
                self._start_session(fact, spec, codec)
                self._spans.bind_session(span, spec.session_id, spec.sampling)
                queue = self._submit(spec, model, finish)
                while outcome is None:
                    event = turn.parse(await queue.get())
                    if auditor is not None:
                        event = await auditor.wait_recorded(spec.session_id, event, deadline - self._clock())
                    event = await self._before_delivery(fact, event, prediction_usage)
                    outcome = event if isinstance(event, Completed) else None
                    yield event
            except InvalidRequest as error:
                raise turn.name_field(error) from None
            finally:
                if spec is not None and queue is not None:
                    self._end_session(spec.session_id, queue)
                    actual_work = Work(len(spec.prompt), queue.num_output_tokens)
                    request.charge(queue.num_output_tokens)
                self._admission.release(ticket, actual_work)
                self._request_ended.set()
        except BaseException as error:
            outcome = outcome or error
            raise
        finally:
            assert outcome is not None, "a request either completes or fails"
            fact.lasted_s, fact.outcome = self._clock() - arrived_at, outcome
            self._report_end(fact)
            self._spans.end_request(span, outcome, drifted=fact.drifted)

    async def _before_delivery(self, fact: RequestFact, event: Event, prediction: PredictionUsage | None) -> Event:
        """Add the route to ``Started``, and count the tokens that the client is about to get."""
        request = fact.request
        if prediction is not None:
            event = count_usage(prediction, event)
        if isinstance(event, Started):
            return replace(event, route=request.route)
        if isinstance(event, Committed):
            if request.quota.budgets:
                self._budgets.charge_round(fact, len(event.verdict.tokens))
            fact.delivered_tokens += len(event.verdict.tokens)
        elif request.quota.budgets:  # saved before the client can send its next request to another router
            await self._budgets.sync(request.tenant)
        return event

    def token_reader(self, model: str, prompt: Sequence[int]) -> TokenReader | None:
        try:
            codec = self._driver.codecs.get(self._workers.resolve(model).codec_fingerprint)
        except NotFound:  # its last verifier has just left
            return None
        return codec.detokenizer(prompt, special=True) if codec else None

    def codec(self, model: str) -> tuple[TextCodec | None, int]:
        info = self._workers.resolve(model if self._routes is None else self._routes.default_model(model))
        return self._driver.codecs.get(info.codec_fingerprint), info.context_length

    def chat_format(self, model: str) -> ChatFormat:
        return self._chat_format(self.codec(model)[0])

    def record_rejection(self, request: Request, error: PacelineError) -> None:
        if self._monitors.auditor is not None:
            request = replace(request, content=content_policy(self.config, request))
            self._monitors.auditor.request_ended(RequestFact(request=request, outcome=error))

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
        return stats | self._storage.stats()

    def snapshot(self) -> RouterStats:
        return RouterStats(
            under_way=self._slots.num_running,
            waiting=self._slots.num_waiting,
            tenants=self._slots.busiest_tenants(MAX_REPORTED_TENANTS),
            rounds=replace(self._rounds.counters),
            workers=self._driver.workers(),
            leases=self._rounds.leases(),
            oversight=self._monitors.counters(),
            guardrails=self._monitors.guardrail_status(),
            calibration_errors=self._rounds.calibration_errors(),
        )

    def _precheck(self, request: Request) -> tuple[VerifierInfo, TextCodec | None, ChatTurn, RequestTexts]:
        """Run the cheap checks, which need no slot. Return the model, its codec, the turn and its texts to encode."""
        if self._closed:
            raise Leaving(_SHUTTING_DOWN)
        model = resolve_model(request, self._workers, partial(self.models, request.tenant, request.quota))
        codec = self._driver.codecs.get(model.codec_fingerprint)
        if options := engine_options(request, codec, self.config):
            model = self._workers.resolve(model.model_id, options)  # its context may be shorter than other engines'
        if codec is not None and request.text is not None:
            require_text_fits(codec, request.text, model.context_length)
        turn = ChatTurn(request, self._chat_format(codec), self.config.reasoning_format)
        return model, codec, turn, texts_to_encode(turn, codec)

    def _chat_format(self, codec: TextCodec | None) -> ChatFormat:
        """Return the detected format, with the configured overrides."""
        if codec is None:
            return ChatFormat()
        overrides = {"tool_format": self.config.tool_format, "reasoning_parser": self.config.reasoning_parser}
        given: dict[str, Any] = {name: value for name, value in overrides.items() if value}
        return replace(codec.chat_format, **given) if given else codec.chat_format

    async def _resolve(
        self, turn: ChatTurn, model: VerifierInfo, codec: TextCodec | None, texts: RequestTexts, deadline: float
    ) -> tuple[SessionSpec, Finish | None]:
        encoded = EncodedTexts()
        if codec is not None and texts != NO_TEXTS:
            try:
                async with asyncio.timeout(deadline - self._clock()):
                    encoded = await self._texts.encode(codec, texts, model.context_length)
            except TimeoutError:
                raise DeadlineExceeded("the deadline passed while the prompt was being tokenised") from None
        spec, finish = resolve(
            turn.request, encoded, model, codec, config=self.config, workers=self._workers, rng=self._rng
        )
        if codec is not None:
            make_reader = partial(codec.detokenizer, special=True)
            spec = replace(spec, sampling=await turn.start(spec, make_reader, model.eos_token_ids))
        if self._affinity is not None and len(self._workers.verifiers) > 1:
            spec = replace(spec, cached_tokens=await self._affinity.lookup(spec.tenant, spec.prompt))
        return spec, finish

    def _start_session(self, fact: RequestFact, spec: SessionSpec, codec: TextCodec | None) -> None:
        """Bind the request to its session id. Another tenant must not take over a running session and its records."""
        fact.prompt_tokens = len(spec.prompt)
        if self._closed:
            raise Leaving(_SHUTTING_DOWN)
        previous = self._facts.get(spec.session_id)
        if previous is not None and previous.request.tenant != spec.tenant:
            raise NotFound(f"session {spec.session_id} is not known")
        fact.session_id = spec.session_id
        fact.prompt = spec.prompt
        fact.sampling = spec.sampling
        self._monitors.session_started(fact, codec)
        self._facts[spec.session_id] = fact

    def _report_end(self, fact: RequestFact) -> None:
        if self._facts.get(fact.session_id) is fact:
            del self._facts[fact.session_id]
        self._monitors.request_ended(fact)
        if self._on_request is not None:
            self._on_request(fact)

    def _steer(self, steering: Steering) -> None:
        if not self._closed:
            self._rounds.steer(steering, self._clock())
            self._driver.flush()

    def _submit(self, spec: SessionSpec, model: VerifierInfo, finish: Finish | None) -> EventQueue:
        """Start the session's rounds, unless it had already finished, and return its event queue."""
        session_id, now = spec.session_id, self._clock()
        previous = self._rounds.sessions.get(session_id)
        if previous is not None:  # the client resumed before the loss of its old stream was detected
            spec = replace(spec, lease_epoch=max(spec.lease_epoch, previous.epoch))
            self._queues[session_id].fail(StaleLease(f"session {session_id} was resumed on another stream"))
            self._rounds.cancel(session_id, now)
        if finish is not None:
            return already_finished(spec, model, finish)
        queue = self._queues[session_id] = EventQueue(partial(self._set_backpressure, session_id))
        self._rounds.submit(spec, model, now)
        session = self._rounds.sessions.get(session_id)
        if self._affinity is not None and session is not None and session.verifier is not None:
            self._affinity.record(spec.tenant, spec.prompt, session.verifier.worker)
        self._driver.flush()
        return queue

    def _set_backpressure(self, session_id: str, paused: bool) -> None:
        self._rounds.set_backpressure(session_id, self._clock(), paused)
        if not paused:
            self._driver.flush()

    def _end_session(self, session_id: str, queue: EventQueue) -> None:
        """Release the session on both workers if it is still running and was not resumed on another stream."""
        if self._queues.get(session_id) is queue:
            del self._queues[session_id]
            self._rounds.cancel(session_id, self._clock())
            self._driver.flush()

    def _deliver(self, session_id: str, event: Event | PacelineError) -> None:
        if (queue := self._queues.get(session_id)) is not None:
            if isinstance(event, PacelineError):
                queue.fail(event)
            else:
                queue.put(event)
