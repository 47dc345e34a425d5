"""Tries a routed request's models in order until one produces a token."""

import asyncio
from collections.abc import AsyncGenerator, Callable, Collection, Iterator
from contextlib import AsyncExitStack, aclosing
from dataclasses import dataclass, field, replace

from paceline.common.types.capabilities import IMAGES
from paceline.common.types.errors import (
    BudgetExceeded,
    DeadlineExceeded,
    InvalidRequest,
    Leaving,
    Overloaded,
    PacelineError,
    Unavailable,
)
from paceline.common.types.requests import FailedModel, FallbackReason, Request, RouteChoice, Started, StreamEvent
from paceline.router.routes.schema import Route
from paceline.router.routes.table import Routing


@dataclass(slots=True)
class Attempt:
    """A choice's try of one model. Whoever serves it reports its progress here."""

    request: Request
    num_fallbacks: int = 0  # models that are up and can read it, and would be tried if this one were overloaded
    refused: bool = False  # by the tenant's limits or the router's queue, which all models share
    on_submitted: Callable[[], None] = lambda: None  # from then on, it waits only for the model
    joins_output: bool = False  # see ``SessionSpec``


@dataclass(slots=True)
class Selection:
    """Which of a route's models answers the choices of one client request."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    failed: tuple[FailedModel, ...] | None = None  # the models before it; None until one has answered


Generate = Callable[[Attempt], AsyncGenerator[StreamEvent]]
Serves = Callable[[str, Collection[str]], bool]  # as ``Workers.serves``


class _FirstTokenTimeout(DeadlineExceeded):
    """A model that has a fallback did not produce its first token in time."""


class _NeverStarted(_FirstTokenTimeout):
    """It was still waiting for a verifier."""


def possible_attempts(request: Request, routing: Routing) -> Iterator[Request]:
    """Yield the request that each model would get if those before it were unavailable."""
    choice = routing.choice
    for model in routing.models:
        yield _request_for(model, request, choice)
        choice = replace(choice, failed=(*choice.failed, FailedModel(model, "unavailable")))


def _request_for(model: str, request: Request, choice: RouteChoice) -> Request:
    # The drafter that the client named belongs to the first model.
    speculation = replace(request.speculation, drafter="") if choice.failed else request.speculation
    return replace(request, model=model, route=choice, speculation=speculation)


async def generate_with_fallbacks(
    request: Request,
    routing: Routing,
    selection: Selection,
    *,
    generate: Generate,
    serves: Serves,
) -> AsyncGenerator[StreamEvent]:
    """Yield the events of the first model that answers. If none does, raise the error of the first one.

    While a fallback remains, ``Started`` is held back until the first token, so a client only ever sees one model.
    For the same reason, only one choice tries the models, and the others follow it.
    """
    if len(routing.models) == 1:  # there is nothing to wait for
        selection = Selection()
    first_events: list[StreamEvent] = []
    async with selection.lock:
        if selection.failed is None:
            selection.failed, first_events, events = await _first_answer(request, routing, generate, serves)
        else:
            model = routing.models[len(selection.failed)]
            following = _request_for(model, request, replace(routing.choice, failed=selection.failed))
            events = generate(Attempt(following, joins_output=True))
    async with aclosing(events):
        for event in first_events:
            yield event
        async for event in events:
            yield event


async def _first_answer(
    request: Request, routing: Routing, generate: Generate, serves: Serves
) -> tuple[tuple[FailedModel, ...], list[StreamEvent], AsyncGenerator[StreamEvent]]:
    """Return the models that failed, the first events of the one that answered, and its open generator."""
    choice, route, models = routing
    needs = [IMAGES] if any(image.refused_as for image in request.images) else []
    first_error: PacelineError | None = None
    for index, model in enumerate(models):
        has_fallback = index + 1 < len(models)
        fallbacks = models[index + 1 :] if "overloaded" in route.fallback_on else ()
        attempt = Attempt(_request_for(model, request, choice), sum(serves(other, needs) for other in fallbacks))
        async with AsyncExitStack() as stack:
            events = await stack.enter_async_context(aclosing(generate(attempt)))
            try:
                if has_fallback and "unavailable" in route.fallback_on and not serves(model, ()):
                    raise Unavailable(f"no verifier of model {model!r} is up")  # saves tokenising the prompt for it
                first_events = (
                    await _until_first_token(events, attempt, route) if has_fallback else [await anext(events)]
                )
            except PacelineError as error:
                if attempt.refused:
                    raise
                reason = _fallback_reason(error)
                if index and isinstance(error, InvalidRequest):  # such as too long a prompt, or an unreadable image
                    reason = "unavailable"
                elif reason not in route.fallback_on:
                    raise
                assert reason is not None
                lacks_capacity = isinstance(error, Overloaded | Unavailable)
                if first_error is None or (isinstance(first_error, _NeverStarted) and lacks_capacity):
                    first_error = error  # unlike a timeout, this tells the client to retry
                choice = replace(choice, failed=(*choice.failed, FailedModel(model, reason)))
                continue
            stack.pop_all()
            return choice.failed, first_events, events
    assert first_error is not None, "there is at least one model"
    raise first_error


async def _until_first_token(events: AsyncGenerator[StreamEvent], attempt: Attempt, route: Route) -> list[StreamEvent]:
    held: list[StreamEvent] = []
    try:
        async with asyncio.timeout(None) as timer:
            if (timeout_s := route.first_token_timeout_s) is not None:
                attempt.on_submitted = lambda: timer.reschedule(asyncio.get_running_loop().time() + timeout_s)
            held.append(await anext(events))
            while isinstance(held[-1], Started):
                held.append(await anext(events))
    except TimeoutError:
        timeout = _FirstTokenTimeout if held else _NeverStarted
        raise timeout(f"no token was generated within {route.first_token_timeout_s:g} s") from None
    return held


def _fallback_reason(error: PacelineError) -> FallbackReason | None:
    if isinstance(error, Leaving | BudgetExceeded):  # another model would fail in the same way
        return None
    if isinstance(error, _FirstTokenTimeout):
        return "first_token_timeout"
    if isinstance(error, Overloaded):
        return "overloaded"
    return "unavailable" if isinstance(error, Unavailable) else None
