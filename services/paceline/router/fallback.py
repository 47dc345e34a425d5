"""Tries a routed request's models in order until one produces a token."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from dataclasses import replace

from paceline.routing.schema import Route
from paceline.types.errors import (
    BudgetExceeded,
    DeadlineExceeded,
    InvalidRequest,
    Leaving,
    Overloaded,
    PacelineError,
    Unavailable,
)
from paceline.types.requests import Event, FailedModel, FallbackReason, Request, RouteChoice, Started

Generate = Callable[[Request], AsyncGenerator[Event, None]]


class _FirstTokenTimeout(DeadlineExceeded):
    """A model that has a fallback did not produce its first token in time."""


async def generate_with_fallbacks(
    request: Request,
    choice: RouteChoice,
    route: Route,
    models: Sequence[str],
    *,
    generate: Generate,
    is_up: Callable[[str], bool],
    time_left_s: Callable[[], float],
) -> AsyncGenerator[Event, None]:
    """Yield the events of the first model that answers. If none does, raise the error of the first one.

    While a fallback remains, ``Started`` is held back until the first token, so a client only ever sees one model.
    """
    first_error: PacelineError | None = None
    for index, model in enumerate(models):
        has_fallback = index + 1 < len(models)
        attempt = replace(request, model=model, route=choice, timeout_s=time_left_s())
        if index:  # the drafter that the client named belongs to another model
            attempt = replace(attempt, speculation=replace(request.speculation, drafter=""))
        async with aclosing(generate(attempt)) as events:
            try:
                if has_fallback and "unavailable" in route.fallback_on and not is_up(model):
                    raise Unavailable(f"no verifier of model {model!r} is up")  # saves tokenising the prompt for it
                first_events = await (_until_first_token(events, route) if has_fallback else _first_event(events))
            except PacelineError as error:
                reason = _fallback_reason(error)
                if index and isinstance(error, InvalidRequest):  # such as a prompt beyond the fallback's context
                    reason = "unavailable"
                elif reason not in route.fallback_on:
                    raise
                assert reason is not None
                first_error = first_error or error
                choice = replace(choice, failed=(*choice.failed, FailedModel(model, reason)))
                continue
            for event in first_events:
                yield event
            async for event in events:
                yield event
            return
    assert first_error is not None, "there is at least one model"
    raise first_error


async def _first_event(events: AsyncGenerator[Event, None]) -> list[Event]:
    return [await anext(events)]


async def _until_first_token(events: AsyncGenerator[Event, None], route: Route) -> list[Event]:
    try:
        async with asyncio.timeout(route.first_token_timeout_s):
            held = await _first_event(events)
            while isinstance(held[-1], Started):
                held.append(await anext(events))
    except TimeoutError:
        raise _FirstTokenTimeout(f"no token was generated within {route.first_token_timeout_s:g} s") from None
    return held


def _fallback_reason(error: PacelineError) -> FallbackReason | None:
    if isinstance(error, Leaving | BudgetExceeded):  # another model would fail in the same way
        return None
    if isinstance(error, _FirstTokenTimeout):
        return "first_token_timeout"
    if isinstance(error, Overloaded):
        return "overloaded"
    return "unavailable" if isinstance(error, Unavailable) else None
