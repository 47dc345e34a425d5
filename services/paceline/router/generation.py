"""Serves one client request: grants it as a whole, then runs each choice on one model after another."""

import asyncio
from collections import defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial

from paceline.common.runtime.threads.shares import RETRY_AFTER_S, Shares
from paceline.common.types.deadline import Deadline
from paceline.common.types.errors import InvalidRequest, Overloaded, PacelineError, replaced_model_error
from paceline.common.types.facts import RequestFact
from paceline.common.types.messages import NO_TRACE
from paceline.common.types.requests import Chunk, Completed, Request, Started, StreamEvent
from paceline.router.chat.turn import ChatTurn
from paceline.router.event_queue import EventQueue
from paceline.router.monitors import Monitors
from paceline.router.prediction import count_usage, start_usage
from paceline.router.preparation import Preparation, PreparationContext
from paceline.router.rounds.sessions.session import Session
from paceline.router.routes.fallback import Attempt, Selection, generate_with_fallbacks
from paceline.router.sessions import Sessions
from paceline.router.spans import RequestSpan, RouterSpans
from paceline.router.tenants.meter import ChoiceMeter, Meter
from paceline.router.tenants.metering import Metering
from paceline.speculation.prediction import PredictionUsage
from paceline.telemetry import names

MAX_OPENING_PAUSE_S = 0.05
MAX_SILENT_FIRST_TOKENS = 16


@dataclass(frozen=True, slots=True)
class GenerationContext:
    """The parts of a router that serving a request needs."""

    preparation: PreparationContext
    metering: Metering
    sessions: Sessions
    monitors: Monitors
    spans: RouterSpans
    on_request: Callable[[RequestFact], None] | None
    image_memory: Shares


class Generation:
    """One client request, from its first choice until its meter is closed."""

    def __init__(self, context: GenerationContext, meter: Meter) -> None:
        self.bill = context.metering.open(meter)
        self._context = context
        self._meter = meter
        self._preparation = Preparation(context.preparation)
        self._clock = context.preparation.clock
        self._refused_models: set[str] = set()
        self._selections: defaultdict[tuple[str, ...], Selection] = defaultdict(Selection)  # by a route's models
        self._model_digests: dict[str, str] = {}  # by model id, of the first choice that started there
        self._openings = asyncio.Semaphore()
        self._last_opening_s = 0.0
        self._trace = NO_TRACE  # of the latest attempt; all share one trace

    async def events(self, request: Request, choice: ChoiceMeter) -> AsyncGenerator[StreamEvent]:
        """Route a choice, and return the generator of its events."""
        deadline = self._deadline(request)
        if (routing := await self._preparation.route(request)) is None:
            return self._attempt(choice, deadline, Attempt(request))
        return generate_with_fallbacks(
            request,
            routing,
            self._selections[tuple(routing.models)],
            generate=partial(self._attempt, choice, deadline),
            serves=self._context.preparation.workers.serves,
        )

    def _deadline(self, request: Request) -> Deadline:
        """Return the client's or the operator's total limit, or else one that only a lack of progress reaches."""
        config = self._context.preparation.config
        if timeout_s := request.timeout_s or config.request_timeout_s:
            return Deadline(at=self._clock() + timeout_s)
        return Deadline(progress_timeout_s=config.progress_timeout_s)

    async def _attempt(  # noqa: C901 - it shows the path of a chunk from top to bottom
        self, choice: ChoiceMeter, deadline: Deadline, attempt: Attempt
    ) -> AsyncGenerator[StreamEvent]:
        """Serve a choice with the one model that the attempt names."""
        context, request, auditor = self._context, attempt.request, self._context.monitors.auditor
        arrived_at = self._clock()
        span = context.spans.start_request(request, context.monitors.versions(), self._trace)
        self._trace = span.trace()
        fact = choice.fact = RequestFact(request=request, trace=self._trace, buffered=self._meter.buffered)
        queue = turn = session = admitted_at = None
        try:
            await self._admit(choice, span, attempt, deadline)
            async with self._turn_to_open(request.tenant):
                admitted_at = self._clock()
                queue, session, turn, prediction = await self._submit(choice, span, attempt, arrived_at, deadline)
                attempt.on_submitted()
                first: StreamEvent | None = await queue.get()
                self._keep_to_one_model(first)
                context.metering.set_accepted(choice, True)
                span.session_opened(0.0 if session is None else session.queue_time.held_s)
            while not choice.completed:
                event, first = turn.parse(first or await queue.get()), None
                if auditor is not None:
                    event = await auditor.wait_recorded(fact.session_id, event, deadline.timeout_s(self._clock()))
                if prediction is not None:
                    event = count_usage(prediction, event)
                if isinstance(event, Chunk):
                    choice.deliver(event.tokens)
                    if request.tools is not None:
                        span.add_deltas(event.deltas)
                    if not queue.is_gathering and _has_shown_output(fact, event):
                        queue.start_gathering()
                elif isinstance(event, Started):
                    choice.start()
                    event = replace(event, route=request.route, traceparent=span.sampled_traceparent())
                else:
                    queue_s = choice.earlier_queue_s + self._queue_s(arrived_at, admitted_at, session)
                    event = replace(event, waits=replace(event.waits, queue_us=int(1e6 * queue_s)))
                    event = await self._complete(choice, event, arrived_at, deadline)
                yield event
        except BaseException as error:
            if turn is not None and isinstance(error, InvalidRequest):
                fact.outcome = turn.name_field(error)
                raise fact.outcome from None
            fact.outcome = fact.outcome or error
            raise
        finally:
            if choice.ticket is not None:
                fact.queue_s = self._queue_s(arrived_at, admitted_at, session)
                choice.earlier_queue_s += fact.queue_s
            choice.cached_tokens = 0 if session is None else session.stats.cached
            self._end_attempt(choice, span, queue, arrived_at)

    def _keep_to_one_model(self, first: StreamEvent | None) -> None:
        """Choices open in turn, so later ones are placed by the first's digest. Only after a failure can two race."""
        assert isinstance(first, Started), first
        if self._model_digests.setdefault(first.model, first.model_digest) != first.model_digest:
            raise replaced_model_error(first.model)

    def _end_attempt(self, choice: ChoiceMeter, span: RequestSpan, queue: EventQueue | None, arrived_at: float) -> None:
        context, fact = self._context, choice.fact
        assert fact.outcome is not None, "a request either completes or fails"
        context.metering.set_accepted(choice, False)
        context.sessions.end(fact, queue)
        if not choice.completed:
            self._report_end(fact, arrived_at)
        if context.on_request is not None:
            context.on_request(fact)
        context.spans.end_request(span, fact.outcome, drifted=fact.drifted)

    def _queue_s(self, arrived_at: float, admitted_at: float | None, session: Session | None) -> float:
        """Return the time waited for a budget, a slot and a verifier. Tokenising lies between them, and is work."""
        now = self._clock()
        return (admitted_at or now) - arrived_at + (0.0 if session is None else session.queue_time.seconds(now))

    @asynccontextmanager
    async def _turn_to_open(self, tenant: str) -> AsyncIterator[None]:
        """Let one choice at a time open its session. A burst would stall the router's and the workers' event loops.

        While other tenants are being served, they get those loops for as long as each opening took.
        """
        async with self._openings:
            if self._last_opening_s and self._context.sessions.serves_other_than(tenant):
                await asyncio.sleep(min(self._last_opening_s, MAX_OPENING_PAUSE_S))
            started_at = self._clock()
            try:
                yield
            except BaseException:
                for _ in self._meter.requests:  # the others must not wait for a stalled verifier one after another
                    self._openings.release()
                raise
            self._last_opening_s = self._clock() - started_at

    async def _admit(self, choice: ChoiceMeter, span: RequestSpan, attempt: Attempt, deadline: Deadline) -> None:
        request, metering = attempt.request, self._context.metering
        self._meter.raise_if_interrupted()
        choice.fact.model = self._preparation.model(request).model_id
        if self.bill.reservation is None:
            metering.refuse_if_spent(request)
        prompt = await self._preparation.check(request)
        try:
            await self._preparation.once("grant", partial(self._grant, choice, span, deadline))
            timeout_s = deadline.timeout_s(self._clock())
            await metering.admit(choice, prompt.max_work, timeout_s, partial(self._queue_time_left_s, deadline))
        except PacelineError:
            attempt.refused = True
            raise
        assert choice.ticket is not None
        choice.ticket.num_fallbacks = attempt.num_fallbacks

    def _queue_time_left_s(self, deadline: Deadline) -> float:
        """A queued request makes progress while verifiers work, since that ends the requests that hold the slots."""
        return deadline.expiry(self._context.preparation.workers.last_step_at) - self._clock()

    async def _grant(self, choice: ChoiceMeter, span: RequestSpan, deadline: Deadline) -> None:
        """Decide on the whole request. Its prompts are tokenised before they have a slot only if this needs them."""
        request, metering = choice.fact.request, self._context.metering
        requests = self._meter.requests or [choice.request]
        self._hold_images(request)
        if request.may_continue and metering.needs_receipt(choice):
            spec, _ = await self._preparation.resolve(request, deadline)
            await metering.redeem(self.bill, choice, spec)
        if request.quota.budgets or requests[-1].prompt_index:
            span.begin_phase(names.TOKENIZE)
            sizes = await self._preparation.sizes(requests, deadline)
            span.begin_phase(names.QUEUE)
            if request.quota.budgets:
                await metering.reserve(self.bill, choice, sizes, deadline.timeout_s(self._clock()))

    def _hold_images(self, request: Request) -> None:
        if num_bytes := sum(len(image.data) for image in request.images):
            if not self._context.image_memory.take(request.tenant, num_bytes):
                raise Overloaded("too many requests with large images are running", retry_after_s=RETRY_AFTER_S)
            self._meter.when_closed(partial(self._context.image_memory.release, request.tenant, num_bytes))

    async def _submit(
        self, choice: ChoiceMeter, span: RequestSpan, attempt: Attempt, arrived_at: float, deadline: Deadline
    ) -> tuple[EventQueue, Session | None, ChatTurn, PredictionUsage | None]:
        context, fact = self._context, choice.fact
        span.begin_phase(names.TOKENIZE)
        prompt = await self._preparation.check(fact.request)
        spec, finish = await self._preparation.resolve(fact.request, deadline)
        spec = replace(
            spec,
            deadline=deadline.at,
            progress_timeout_s=deadline.progress_timeout_s,
            trace=fact.trace if fact.trace.is_sampled else NO_TRACE,
            arrived_at=arrived_at,
            model_digest=self._model_digests.get(prompt.model.model_id, spec.model_digest),
            joins_output=attempt.joins_output,
        )
        turn = prompt.turn
        if prompt.codec is not None:
            make_reader = partial(prompt.codec.detokenizer, special=True)
            turn = await turn.for_choice(spec, make_reader, prompt.model.eos_token_ids)
        prediction = await start_usage(spec)
        needs_receipt = context.metering.needs_receipt(choice)
        if fact.request.may_continue and needs_receipt:  # a fallback has another session than the one granted
            await context.metering.redeem(self.bill, choice, spec)
        self._meter.raise_if_interrupted()
        if not fact.request.may_continue and needs_receipt:
            context.metering.issue_receipt(self.bill, choice, spec)
        if self._meter.requests and self._meter.requests[-1].choice:
            fact.prompt_cache = prompt.audit_cache
        context.sessions.bind(fact, spec, prompt.codec)
        reader = None
        if prompt.codec is not None and span.records_words:
            reader = prompt.codec.detokenizer(spec.prompt + spec.committed, special=True)
        span.add_images(spec.images)
        context.spans.bind_session(span, spec.session_id, spec.sampling, reader)
        delivery = fact.request.delivery
        if delivery.is_stream and not context.preparation.config.stream_merge_ms:
            delivery = replace(delivery, max_rounds=1)
        queue, session = context.sessions.submit(spec, prompt.model, finish, delivery, choice.ticket)
        return queue, session, turn, prediction

    async def _complete(
        self, choice: ChoiceMeter, event: Completed, arrived_at: float, deadline: Deadline
    ) -> StreamEvent:
        """Save the charge and the end record before the client sees the end, so that a crash cannot lose them."""
        model = (await self._preparation.check(choice.fact.request)).model
        if event.prompt_tokens + event.completion_tokens >= model.context_length:
            event = replace(event, context_full=True)
        event = choice.fact.outcome = choice.complete(event)
        self._context.metering.complete(self.bill, choice)
        self._report_end(choice.fact, arrived_at)
        await self.bill.saved()
        if (auditor := self._context.monitors.auditor) is None:
            return event
        return await auditor.wait_recorded(choice.fact.session_id, event, deadline.timeout_s(self._clock()))

    def _report_end(self, fact: RequestFact, arrived_at: float) -> None:
        context = self._context
        fact.lasted_s = self._clock() - arrived_at
        context.monitors.request_ended(fact)  # first: a decision is recorded before the end that caused it
        if fact.buffered and fact.delivered_tokens:  # whether it is billed depends on the other choices
            self._meter.when_closed(partial(context.monitors.record_end, fact))
        elif fact.session_id:
            context.monitors.record_end(fact)
        elif fact.request.model not in self._refused_models:  # one record stands for all choices
            self._refused_models.add(fact.request.model)
            context.monitors.record_end(fact)


def _has_shown_output(fact: RequestFact, chunk: Chunk) -> bool:
    """To a stream's reader, the first token is the first with text. Markers or parts of a character may precede it."""
    return bool(chunk.deltas) or not fact.request.delivery.is_stream or fact.delivered_tokens >= MAX_SILENT_FIRST_TOKENS
