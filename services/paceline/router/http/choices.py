"""One body asks for several answers: the requests they are to the router, and their events as they come."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from dataclasses import replace

from paceline.router.backend import Backend
from paceline.router.http.requests import Wanted
from paceline.types.requests import MAX_CHOICES, SEED_BITS, Event, Request

ChoiceEvent = tuple[int, Event]
_UNREAD = 4  # events a choice may be ahead of the reader
_AT_ONCE = MAX_CHOICES  # answers of one body under way; the others wait for them, not for places


def requests_of(asked: Request, wanted: Wanted) -> list[Request]:
    """One for each choice of each prompt, in the order in which they are told.

    A seed of the caller's is every prompt's. Else each prompt gets one, which its choices share, so that equal prompts
    get answers of their own.
    """
    requests = []
    for prompt in wanted.prompts or (None,):
        text, tokens = (prompt, None) if isinstance(prompt, str) else (None, prompt)
        sampling = wanted.sampling
        if wanted.n > 1 and sampling.seed is None:
            sampling = replace(sampling, seed=secrets.randbits(SEED_BITS))
        each = replace(asked, text=text, tokens=tokens, sampling=sampling)
        requests += [replace(each, choice=choice) for choice in range(wanted.n)]
    return requests


async def events_of(backend: Backend, requests: Sequence[Request]) -> AsyncGenerator[ChoiceEvent, None]:
    """Each event with the number of its choice. An error in one ends all; closing the generator does, too.

    One task runs a choice's generator from its first event to its closing, so that deadlines and trace contexts inside
    it stay where they were set. For a single choice that is the caller's own task.
    """
    if len(requests) == 1:
        async with aclosing(backend.generate(requests[0])) as events:
            async for event in events:
                yield 0, event
        return
    ready: asyncio.Queue[ChoiceEvent | Exception | None] = asyncio.Queue(_UNREAD * min(len(requests), _AT_ONCE))
    turns = asyncio.Semaphore(_AT_ONCE)
    tasks = [asyncio.ensure_future(_run(backend, request, i, ready, turns)) for i, request in enumerate(requests)]
    try:
        running = len(tasks)
        while running:
            item = await ready.get()
            if item is None:
                running -= 1
            elif isinstance(item, Exception):
                raise item
            else:
                yield item
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _run(
    backend: Backend,
    request: Request,
    index: int,
    ready: asyncio.Queue[ChoiceEvent | Exception | None],
    turns: asyncio.Semaphore,
) -> None:
    try:
        async with turns, aclosing(backend.generate(request)) as events:
            async for event in events:
                await ready.put((index, event))
        await ready.put(None)
    except Exception as error:  # noqa: BLE001 - raised where the events are read
        await ready.put(error)
