"""Counts what one client request uses. Its usage, rate limit, budgets, fair share and audit records read this count.

Only tokens that are handed to the frontend count. A prompt is billed with the first token of any of its choices, so a
request that fails before that is free. The rate limit protects the workers, and counts a prompt once they accept it.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace

from paceline.common.types.errors import Overloaded, PacelineError
from paceline.common.types.facts import RequestFact
from paceline.common.types.requests import Completed, Request
from paceline.router.placement.ticket import Ticket, Work
from paceline.router.tenants.auth import Caller
from paceline.router.tenants.rate_limit import RateLimit
from paceline.router.tenants.reservations import Amounts


class Meter:
    """The meter of one client request, over all its prompts, choices and fallbacks.

    By default it is that of a single stream, which can be resumed, and the router closes it.
    """

    def __init__(self, rate: RateLimit | None = None) -> None:
        self.rate = rate or RateLimit()
        self.requests: Sequence[Request] = ()  # empty for a single stream
        self.buffered = False
        self.choices: list[ChoiceMeter] = []  # those that have begun
        self.started = False  # a verifier has accepted a prompt
        self.num_completed = 0
        self.billed_prompts: set[int] = set()  # by index
        self.accepted: set[ChoiceMeter] = set()  # the choices whose current attempt a verifier has opened
        self.is_proven_resume = False  # it has the receipt of an earlier stream
        self.closed = False
        self.interruption: PacelineError | None = None  # why nothing more may be delivered
        self.refusal: Overloaded | None = None  # by the rate limit; it stands unless a receipt exempts the request
        self._is_request_counted = True
        self._rated_prompts: dict[int, int] = {}  # tokens charged to the rate limit, by index
        self._on_close: list[Callable[[], object]] = []

    @classmethod
    async def admit(cls, caller: Caller) -> Meter:
        """Count a request against its key's rate limit, or raise Overloaded."""
        await caller.rate.acquire()
        return cls(caller.rate)

    @classmethod
    async def admit_resume(cls, caller: Caller) -> Meter:
        """As ``admit``, but keep a refusal until the resume's receipt has been checked."""
        try:
            return await cls.admit(caller)
        except Overloaded as refusal:
            if not caller.rate.begin_resume_check():
                raise
            meter = cls(caller.rate)
            meter.refusal = refusal
            meter._is_request_counted = False
            return meter

    def exempt(self, prompt_index: int, prompt_tokens: int) -> None:
        """Note that the rate limit has counted this request and its prompt before, with an earlier stream."""
        self.refund_request()
        self._rated_prompts[prompt_index] = prompt_tokens
        if self.refusal is not None:
            self.refusal = None
            self.rate.pass_resume_check()

    def refund_request(self) -> None:
        if self._is_request_counted:
            self._is_request_counted = False
            self.rate.charge(-1, "requests")

    def expect(self, requests: Sequence[Request], *, buffered: bool) -> None:
        """Declare all choices, so that they are granted or refused together. The caller must then ``close`` the meter.

        Args:
            buffered: the client gets no output until all of it is complete.
        """
        self.requests, self.buffered = requests, buffered

    @property
    def has_begun(self) -> bool:
        """Whether the response has output, or a verifier is working on it. A failed attempt does not count."""
        return bool(self.billed_prompts or self.accepted or self.is_proven_resume)

    def add_choice(self, request: Request) -> ChoiceMeter:
        self.choices.append(ChoiceMeter(self, request))
        return self.choices[-1]

    def due(self) -> Amounts:
        """Return what the budgets are to be charged so far."""
        pending = self.buffered and not self.closed
        billed = [] if pending else [choice for choice in self.choices if not choice.fact.waived]
        return {
            "tokens": sum(choice.input_tokens + choice.output_tokens for choice in billed),
            "responses": sum(choice.is_new_response for choice in billed),
        }

    def rate_prompt(self, index: int, num_tokens: int) -> None:
        """Charge a prompt to the rate limit once. A fallback's tokenizer may make it longer."""
        if (num_new := num_tokens - self._rated_prompts.get(index, 0)) > 0:
            self._rated_prompts[index] = num_tokens
            self.rate.charge(num_new)

    def when_closed(self, callback: Callable[[], object]) -> None:
        if self.closed:
            callback()
        else:
            self._on_close.append(callback)

    def interrupt(self, error: PacelineError) -> None:
        """Close the meter of a running request, whose choices then raise the error instead of delivering more."""
        self.interruption = error
        self.close(failed=True)

    def raise_if_interrupted(self) -> None:
        if self.interruption is not None:
            raise self.interruption

    def close(self, *, failed: bool = False) -> None:
        """Make the count final. Buffered output is not billed if the client gets an error instead."""
        if self.closed:
            return
        self.closed = True
        for choice in self.choices:
            choice.fact.waived = failed and self.buffered
        for callback in self._on_close:
            callback()
        self._on_close.clear()
        self.choices.clear()  # they refer back to the meter, which would keep prompts alive until a collection


class ChoiceMeter:
    """The count of one choice. It is kept in ``fact``, from which the audit log and the metrics read it."""

    def __init__(self, meter: Meter, request: Request) -> None:
        self.request = request  # before routing
        self.meter = meter
        self.fact = RequestFact(request=request)  # of the current attempt; earlier ones delivered nothing
        self.ticket: Ticket | None = None  # once queued; it is kept through fallbacks
        self.paid_until: int | None = None  # output tokens that earlier streams paid for, if this continues them
        self.output: list[int] | None = None  # collects the delivered tokens if a receipt needs them
        self.earlier_queue_s = 0.0  # of the attempts that have ended
        self.cached_tokens = 0  # of its prompt
        self.completed = False

    def start(self) -> None:
        """Note that a verifier has accepted the prompt."""
        self.meter.started = True
        if self.paid_until is None:
            self.meter.rate_prompt(self.fact.request.prompt_index, self.fact.prompt_tokens + self._resumed_at)

    def deliver(self, tokens: Sequence[int]) -> None:
        """Count tokens. The caller must hand them to the frontend without awaiting anything first."""
        meter, fact = self.meter, self.fact
        if meter.interruption is not None:
            raise meter.interruption
        if not fact.delivered_tokens and tokens:
            fact.pays_for_prompt = fact.request.prompt_index not in meter.billed_prompts
            meter.billed_prompts.add(fact.request.prompt_index)
        fact.delivered_tokens += len(tokens)
        if self.output is not None:
            self.output += tokens

    def complete(self, event: Completed) -> Completed:
        """Return the last event with this count as its usage."""
        self.meter.raise_if_interrupted()
        self.completed = True
        self.meter.num_completed += 1
        fact = self.fact
        return replace(
            event,
            prompt_tokens=fact.prompt_tokens,
            completion_tokens=self._position,
            prompt_billed_elsewhere=not fact.pays_for_prompt,
        )

    @property
    def is_limited(self) -> bool:
        return bool(self.request.quota.budgets or self.meter.rate.is_limited)

    @property
    def is_new_response(self) -> bool:
        return self.paid_until is None and self.fact.delivered_tokens > 0

    @property
    def input_tokens(self) -> int:
        """Unless a resume continues a paid response, the output that it brings is input like any other."""
        return self.fact.prompt_tokens + self._resumed_at if self.is_new_response and self.fact.pays_for_prompt else 0

    @property
    def output_tokens(self) -> int:
        if not (self.fact.request.bills_output and (self.fact.delivered_tokens or self.completed)):
            return 0
        return self.fact.delivered_tokens if self.paid_until is None else max(0, self._position - self.paid_until)

    @property
    def unused_tokens(self) -> int:
        """By how much the output is shorter than it could have been."""
        sampling = self.fact.sampling
        return 0 if sampling is None else max(0, sampling.max_tokens - self._position)

    @property
    def work(self) -> Work:
        """What was computed for the choice, whoever pays. A prompt that was not tokenised keeps its estimate."""
        assert self.ticket is not None, "only a queued choice is charged"
        if not self.fact.prompt_tokens:
            return Work(self.ticket.max_work.prompt_tokens)
        return Work(max(0, self.fact.prompt_tokens + self._resumed_at - self.cached_tokens), self.fact.delivered_tokens)

    @property
    def _resumed_at(self) -> int:
        resume = self.fact.request.resume
        return 0 if resume is None else len(resume.committed)

    @property
    def _position(self) -> int:
        return self._resumed_at + self.fact.delivered_tokens
