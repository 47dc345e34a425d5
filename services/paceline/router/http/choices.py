"""Fans an HTTP request out into one router request per choice, and merges their events."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from dataclasses import replace

from paceline.router.backend import Backend
from paceline.router.http.requests import ParsedRequest
from paceline.types.requests import MAX_CHOICES, SEED_BITS, Event, Request

ChoiceEvent = tuple[int, Event]  # the index of a choice, and one of its events
_BUFFERED_EVENTS_PER_CHOICE = 4
_MAX_RUNNING_CHOICES = MAX_CHOICES  # per HTTP request; further choices wait here instead of in the admission queue


def expand_choices(base: Request, parsed: ParsedRequest) -> list[Request]:
    """Return one request per choice of each prompt, in response order.

    A client's seed applies to every prompt. Otherwise each prompt gets a seed that its choices share, so that identical
    prompts get different completions.
    """
    requests = []
    for prompt in parsed.prompts or (None,):
        text, tokens = (prompt, None) if isinstance(prompt, str) else (None, prompt)
        sampling = parsed.sampling
        if parsed.n > 1 and sampling.seed is None:
            sampling = replace(sampling, seed=secrets.randbits(SEED_BITS))
        first = replace(base, text=text, tokens=tokens, sampling=sampling, bills_output=not parsed.echo_only)
        requests += [first, *(replace(first, choice=i, bills_prompt=False) for i in range(1, parsed.n))]
    return requests


async def generate_choices(backend: Backend, requests: Sequence[Request]) -> AsyncGenerator[ChoiceEvent, None]:
    """Yield the events of all choices as they arrive. An error in one, or closing this generator, cancels them all.

    Each choice's generator runs in a single task from start to close, because the deadlines and trace contexts inside
    it are bound to a task. A lone choice runs in the caller's task.
    """
    if len(requests) == 1:
        async with aclosing(backend.generate(requests[0])) as events:
            async for event in events:
                yield 0, event
        return
    queue_size = _BUFFERED_EVENTS_PER_CHOICE * min(len(requests), _MAX_RUNNING_CHOICES)
    queue: asyncio.Queue[ChoiceEvent | Exception | None] = asyncio.Queue(queue_size)  # None marks a finished choice
    slots = asyncio.Semaphore(_MAX_RUNNING_CHOICES)

    async def run_choice(index: int) -> None:
        try:
            async with slots, aclosing(backend.generate(requests[index])) as events:
                async for event in events:
                    await queue.put((index, event))
            await queue.put(None)
        except Exception as error:  # noqa: BLE001 - the consumer raises it
            await queue.put(error)

    tasks = [asyncio.ensure_future(run_choice(index)) for index in range(len(requests))]
    try:
        for _ in tasks:
            while (item := await queue.get()) is not None:
                if isinstance(item, Exception):
                    raise item
                yield item
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
