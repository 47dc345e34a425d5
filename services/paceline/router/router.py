"""The router: admits requests, fills in their defaults, and hands each client the events of its answer.

Rounds are run by ``rounds``, connections kept by the driver.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import deque
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, replace
from functools import partial
from typing import Any

from paceline.config.router import RouterConfig
from paceline.guardrails.rules import read_rules
from paceline.rounds.actions import RoundObserver
from paceline.rounds.counters import RouterStats
from paceline.rounds.policy import RoundPolicy
from paceline.rounds.rounds import Rounds
from paceline.rounds.session import SessionSpec
from paceline.rounds.steering import Steering
from paceline.rounds.workers import Workers
from paceline.router.admission import Admission, Places, Ticket, Work, most_work
from paceline.router.backend import TokenReader
from paceline.router.driver import Driver
from paceline.router.oversight import Oversight
from paceline.router.placements import Placements
from paceline.router.resolve import resolve, texts_of
from paceline.router.spans import NoSpans, RouterSpans
from paceline.runtime.trust import Trust
from paceline.text.codec import TextCodec
from paceline.text.encoding import NO_TEXTS, EncodedTexts, RequestTexts, require_text_fits
from paceline.text.pool import TextPool
from paceline.text.tools.formats import JSON
from paceline.types.errors import DeadlineExceeded, Leaving, NotFound, PacelineError, StaleLease, Unavailable
from paceline.types.facts import RequestFact
from paceline.types.messages import Finish
from paceline.types.requests import Committed, Completed, Event, Model, Request, Started, ToolCall
from paceline.types.workers import Side, VerifierInfo

# Delivery -------------------------------------------------------------------------------------------------------------
# Off the round path: rounds put events in and never wait for the client to take them.


FULL, READ = 256, 64  # events, one a round: where a client is behind, and where it has caught up


class Mailbox:
    """Events of one answer, in order, and its end.

    Args:
        behind: is called with True when the client leaves too much unread, and with False when it has caught up. No
            round begins in between, so what is unread has a bound.
    """

    def __init__(self, behind: Callable[[bool], None]) -> None:
        self.answer_tokens = 0  # until now, read or not
        self._events: deque[Event] = deque()
        self._error: BaseException | None = None
        self._loop = asyncio.get_running_loop()
        self._reader: asyncio.Future[None] | None = None  # there is one at most, and it is woken in every round
        self._tell_behind, self._behind = behind, False

    def put(self, event: Event) -> None:
        """Add an event."""
        self._events.append(event)
        self._wake()
        if isinstance(event, Committed):
            self.answer_tokens = event.index + len(event.verdict.tokens)
        if len(self._events) >= FULL and not self._behind:
            self._behind = True
            self._tell_behind(True)

    def fail(self, error: BaseException) -> None:
        """The answer ends with an error, after the events already in."""
        if self._error is None:
            self._error = error
            self._wake()

    async def get(self) -> Event:
        """The next event. Raises the error the answer ended with."""
        while not self._events:
            if self._error is not None:
                raise self._error
            self._reader = self._loop.create_future()
            await self._reader
        event = self._events.popleft()
        if self._behind and len(self._events) <= READ:
            self._behind = False
            self._tell_behind(False)
        return event

    def _wake(self) -> None:
        if self._reader is not None and not self._reader.done():
            self._reader.set_result(None)


# The router -----------------------------------------------------------------------------------------------------------


CONNECT_TIMEOUT_S = 10.0
TENANTS_TOLD = 16
SETTLE_S = 1.0  # how much longer connect() waits for the other workers once a target is up
_LEAVING = "this router is about to stop; the answer can go on elsewhere"


def policy_of(config: RouterConfig) -> RoundPolicy:
    """The part of the configuration that is about rounds."""
    return RoundPolicy(
        draft_deadline_s=None if config.draft_deadline_ms is None else config.draft_deadline_ms / 1e3,
        heartbeat_timeout_s=config.heartbeat_timeout_ms / 1e3,
        open_timeout_s=2 * config.heartbeat_timeout_ms / 1e3,
        grace_s=2 * config.reconnect_max_s,
        retry_max_s=config.reconnect_max_s,
        default_draft_tokens=config.default_draft_tokens,
        cohorts=config.cohorts,
        affinity=config.affinity,
    )


def _check_files(config: RouterConfig) -> None:
    """Raise InvalidRequest for unusable credentials or guardrails, before any background task is started.

    A half-constructed router cannot be closed, so it would leak its tasks and threads on every retry.
    """
    Trust.of(config)
    if config.guardrails_file:
        read_rules(config.guardrails_file)


class Router:
    """Answers requests with the workers of one configuration. Make it with ``connect``; it belongs to one event loop.

    Args:
        clock: monotonic seconds.
        rng: seeds and ids are drawn from it; by default the operating system's.
        spans: telemetry.
        texts: encodes long texts. The caller closes a pool it passes in; by default the router owns one.
        on_round: told of every round that ends.
        on_answer: told of every request that is over.
    """

    def __init__(
        self,
        config: RouterConfig,
        *,
        clock: Callable[[], float] = time.monotonic,
        rng: random.Random | None = None,
        spans: RouterSpans | None = None,
        texts: TextPool | None = None,
        on_round: RoundObserver | None = None,
        on_answer: Callable[[RequestFact], None] | None = None,
    ) -> None:
        _check_files(config)
        self.config = config
        self._clock = clock
        self._rng = rng or random.SystemRandom()
        self._spans: RouterSpans = spans or NoSpans()
        self.router_id = f"router-{self._rng.getrandbits(64):016x}"
        policy = policy_of(config)
        self._workers = Workers(draft_deadline_s=policy.draft_deadline_s, breaker_max_s=config.reconnect_max_s)
        self._on_answer = on_answer
        self._oversight = Oversight(config, self.router_id, self._spans, steer=self._steer, clock=clock)
        spanned = tuple(self._spans.observers)
        self._rounds = Rounds(
            policy,
            self._workers,
            observers=(*spanned, *self._oversight.observers, *((on_round,) if on_round else ())),
            traced=bool(spanned),
            perf=time.perf_counter,
        )
        self._driver = Driver(
            config,
            self._rounds,
            deliver=self._deliver,
            router_id=self.router_id,
            clock=clock,
            perf=time.perf_counter,
            rng=self._rng,
        )
        self._texts = texts or TextPool()
        self._owns_texts = texts is None
        self._placements = Placements(config.affinity_redis) if config.affinity and config.affinity_redis else None
        self._places = Places(config.max_sessions, config.max_waiting)
        self._admission = Admission(self._places, clock)
        self._mail: dict[str, Mailbox] = {}
        self._facts: dict[str, RequestFact] = {}  # of answers under way, by session
        self._ended = asyncio.Event()  # an answer has
        self._closed = False

    @classmethod
    async def connect(
        cls,
        config: RouterConfig,
        *,
        clock: Callable[[], float] = time.monotonic,
        rng: random.Random | None = None,
        spans: RouterSpans | None = None,
        texts: TextPool | None = None,
        timeout_s: float = CONNECT_TIMEOUT_S,
        on_round: RoundObserver | None = None,
        on_answer: Callable[[RequestFact], None] | None = None,
    ) -> Router:
        """Start connecting to all workers; returns once a target is up and the others had a moment to come.

        Workers that are away are tried again for as long as the router lives. For the arguments see the class.
        A failed or cancelled attempt stops everything it started and leaves its arguments usable for a retry.

        Raises:
            Unavailable: no target was reached within ``timeout_s``.
        """
        router = cls(
            config, clock=clock, rng=rng, spans=spans, texts=texts, on_round=on_round, on_answer=on_answer
        )  # fmt: skip
        try:
            await router._start(timeout_s)
        except BaseException:
            await asyncio.shield(router.close())
            raise
        return router

    async def _start(self, timeout_s: float) -> None:
        workers = self._workers
        self._driver.start()
        if self._placements is not None:
            await self._placements.start()
        if not await self._driver.until(lambda: workers.num_up(Side.VERIFIER) > 0, timeout_s):
            raise Unavailable(f"no target verifier reached ({self._driver.unreached(Side.VERIFIER)})")
        await self._driver.until(lambda: sum(map(workers.num_up, Side)) == self._driver.members, SETTLE_S)

    async def close(self, grace_s: float = 0.0) -> None:
        """Let answers under way come to their end for ``grace_s`` seconds, end the others with Leaving, then let go of
        the workers."""
        with suppress(TimeoutError):
            async with asyncio.timeout(grace_s):
                while self._places.under_way:
                    self._ended.clear()
                    await self._ended.wait()
        self._closed = True
        why = Leaving(_LEAVING)
        for session_id, mailbox in list(self._mail.items()):
            mailbox.fail(why)
            self._rounds.cancel(session_id, self._clock())
        await self._driver.close()
        if self._placements is not None:
            await self._placements.aclose()
        await self._oversight.close()
        if self._owns_texts:
            self._texts.close()

    # Answers ----------------------------------------------------------------------------------------------------

    def models(self) -> list[Model]:
        """Models served, and by how many workers just now."""
        return self._workers.models()

    async def generate(self, request: Request) -> AsyncGenerator[Event, None]:
        """One answer: Started, Committed per round, Completed. Closing the generator ends it on both workers at once.

        Raises:
            NotFound: no such model; InvalidRequest: a field is wrong; Overloaded: too many wait already;
            DeadlineExceeded: the request's deadline passed; StaleLease: the answer is held under a newer lease;
            Unavailable: no verifier can go on with it.
        """
        arrived, auditor = self._clock(), self._oversight.auditor
        deadline = arrived + (request.timeout_s or self.config.request_timeout_s)
        request = replace(
            request,
            request_id=request.request_id or f"r-{self._rng.getrandbits(96):024x}",
            content=self.config.tenant_content.get(request.tenant, self.config.content),
        )
        span = self._spans.start_request(request, self._oversight.versions())
        fact = RequestFact(request=request, trace=span.trace())
        outcome: Completed | BaseException | None = None
        try:
            model, codec, texts = self._refuse_at_once(request)
            fact.model = model.model_id
            most = most_work(request, texts, self.config.max_tokens_limit or model.context_length)
            ticket = Ticket(request.tenant, request.quota, most)
            await self._admission.enter(ticket, deadline - self._clock())
            fact.admitted_s = self._clock() - arrived
            spec, mailbox, spent = None, None, Work(most.prompt)
            try:
                spec, finish = await self._resolve(request, model, codec, texts, deadline)
                spec = replace(spec, deadline=deadline, trace=span.trace(), arrived_at=arrived)
                fact.prompt_tokens = len(spec.prompt)
                request.charge(len(spec.prompt))
                self._begin(fact, spec, codec)
                self._spans.place(span, spec.session_id, spec.sampling)
                mailbox = self._submit(spec, model, finish)
                while outcome is None:
                    event = await mailbox.get()
                    if auditor is not None:
                        event = await auditor.recorded(spec.session_id, event, deadline - self._clock())
                    outcome = event if isinstance(event, Completed) else None
                    yield event
            finally:
                if spec is not None and mailbox is not None:
                    self._end(spec.session_id, mailbox)
                    spent = Work(len(spec.prompt), mailbox.answer_tokens)
                    request.charge(mailbox.answer_tokens)
                self._admission.leave(ticket, spent)
                self._ended.set()
        except BaseException as error:
            outcome = outcome or error
            raise
        finally:
            assert outcome is not None, "an answer ends completed or with an error"
            fact.lasted_s, fact.outcome = self._clock() - arrived, outcome
            self._told(fact)
            self._spans.end_request(span, outcome, drifted=fact.drifted)

    def token_reader(self, model: str, prompt: Sequence[int]) -> TokenReader | None:
        """Of a model's tokens after a prompt; None where no tokenizer is known."""
        try:
            codec = self._driver.codecs.get(self._workers.resolve(model).codec_fingerprint)
        except NotFound:  # its last target has just left
            return None
        return codec.detokenizer(prompt, special=True) if codec else None

    def codec(self, model: str) -> tuple[TextCodec | None, int]:
        """A model's tokenizer, if it is known, and its context length. Raises NotFound if nobody serves it."""
        info = self._workers.resolve(model)
        return self._driver.codecs.get(info.codec_fingerprint), info.context_length

    def tool_format(self, model: str) -> str:
        """How a model writes calls of tools, by its chat template or as configured. Raises NotFound for another."""
        codec, _ = self.codec(model)
        return self.config.tool_format or (codec.tool_format if codec else JSON)

    def note_calls(self, session_id: str, calls: Sequence[ToolCall]) -> None:
        """An answer that has just been completed called tools: for its trace and its record."""
        if session_id in self._facts:
            self._facts[session_id].calls = tuple(calls)
        self._spans.note_calls(session_id, calls)

    def stats(self) -> Mapping[str, Any]:
        """``snapshot`` as plain values, with its averages: JSON-ready."""
        snapshot = self.snapshot()
        names = ("messages", "messages_per_token", "sessions_per_message", "router_share")
        return asdict(snapshot) | {name: getattr(snapshot, name) for name in names}

    def snapshot(self) -> RouterStats:
        """What was counted since the start, and how things are just now."""
        return RouterStats(
            under_way=self._places.under_way,
            waiting=self._places.waiting,
            tenants=self._places.tenants(TENANTS_TOLD),
            rounds=replace(self._rounds.counters),
            workers=self._driver.workers(),
            leases=self._rounds.leases(),
            oversight=self._oversight.counters(),
        )

    def _refuse_at_once(self, request: Request) -> tuple[VerifierInfo, TextCodec | None, RequestTexts]:
        """What can be refused by a look at it needs no place. Else the model, its codec, and what is to be encoded."""
        if self._closed:
            raise Leaving(_LEAVING)
        model = self._workers.resolve(request.model)
        codec = self._driver.codecs.get(model.codec_fingerprint)
        if codec is not None and request.text is not None:
            require_text_fits(codec, request.text, model.context_length)
        return model, codec, texts_of(request, codec)

    async def _resolve(
        self, request: Request, model: VerifierInfo, codec: TextCodec | None, texts: RequestTexts, deadline: float
    ) -> tuple[SessionSpec, Finish | None]:
        encoded = EncodedTexts()
        if codec is not None and texts != NO_TEXTS:
            try:
                async with asyncio.timeout(deadline - self._clock()):
                    encoded = await self._texts.encode(codec, texts, model.context_length)
            except TimeoutError:
                raise DeadlineExceeded("the deadline passed while the prompt was encoded") from None
        spec, finish = resolve(request, encoded, model, codec, config=self.config, workers=self._workers, rng=self._rng)
        if self._placements is not None and len(self._workers.verifiers) > 1:
            spec = replace(spec, cached_tokens=await self._placements.find(spec.tenant, spec.prompt))
        return spec, finish

    def _begin(self, fact: RequestFact, spec: SessionSpec, codec: TextCodec | None) -> None:
        """A request has its session. Whoever has that so far must be the same tenant, or its records would be taken."""
        if self._closed:
            raise Leaving(_LEAVING)
        earlier = self._facts.get(spec.session_id)
        if earlier is not None and earlier.request.tenant != spec.tenant:
            raise NotFound(f"session {spec.session_id} is not known")
        fact.session_id, fact.prompt, fact.sampling = spec.session_id, spec.prompt, spec.sampling
        self._oversight.began(fact, codec)
        self._facts[spec.session_id] = fact

    def _told(self, fact: RequestFact) -> None:
        if self._facts.get(fact.session_id) is fact:
            del self._facts[fact.session_id]
        self._oversight.ended(fact)
        if self._on_answer is not None:
            self._on_answer(fact)

    def _steer(self, steering: Steering) -> None:
        if not self._closed:
            self._rounds.steer(steering, self._clock())
            self._driver.flush()

    def _submit(self, spec: SessionSpec, model: VerifierInfo, finish: Finish | None) -> Mailbox:
        """Run a session's rounds, unless it has its finish already; its events come by the mailbox."""
        session_id, now = spec.session_id, self._clock()
        earlier = self._rounds.sessions.get(session_id)
        if earlier is not None:  # the client came back before its lost stream was noticed here
            spec = replace(spec, lease_epoch=max(spec.lease_epoch, earlier.epoch))
            self._mail[session_id].fail(StaleLease(f"session {session_id} was resumed on another stream"))
            self._rounds.cancel(session_id, now)
        if finish is not None:
            return _whole(spec, model, finish)
        mailbox = self._mail[session_id] = Mailbox(partial(self._behind, session_id))
        self._rounds.submit(spec, model, now)
        session = self._rounds.sessions.get(session_id)
        if self._placements is not None and session is not None and session.verifier is not None:
            self._placements.note(spec.tenant, spec.prompt, session.verifier.worker)
        self._driver.flush()
        return mailbox

    def _behind(self, session_id: str, behind: bool) -> None:
        """The client reads slowly, or has caught up."""
        self._rounds.set_backpressure(session_id, self._clock(), behind)
        if not behind:
            self._driver.flush()

    def _end(self, session_id: str, mailbox: Mailbox) -> None:
        """The client has its answer, or left: a session still under way is released on both workers at once."""
        if self._mail.get(session_id) is mailbox:
            del self._mail[session_id]
            self._rounds.cancel(session_id, self._clock())
            self._driver.flush()

    def _deliver(self, session_id: str, event: Event | PacelineError) -> None:
        mailbox = self._mail.get(session_id)
        if mailbox is not None:
            if isinstance(event, PacelineError):
                mailbox.fail(event)
            else:
                mailbox.put(event)


def _whole(spec: SessionSpec, model: VerifierInfo, finish: Finish) -> Mailbox:
    """The events of a resumed answer of which nothing is missing."""
    started = Started(
        request_id=spec.request_id,
        session_id=spec.session_id,
        model=model.model_id,
        fingerprint=model.fingerprint,
        numerics_class=spec.numerics_class or model.numerics_class,
        prompt_tokens=spec.prompt,
        seed=spec.sampling.seed,
        lease_epoch=spec.lease_epoch,
        sampling=spec.sampling,
    )
    mailbox = Mailbox(lambda _: None)
    mailbox.put(started)
    mailbox.put(Completed(finish, len(spec.prompt), len(spec.committed)))
    return mailbox
