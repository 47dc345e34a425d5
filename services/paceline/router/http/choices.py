"""Fans an HTTP request out into one router request per choice, and merges their events."""

import asyncio
import secrets
from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import replace

from paceline.common.runtime.tasks import cancel_and_wait
from paceline.common.types.requests import MAX_CHOICES, SEED_BITS, Request, Started, StreamEvent
from paceline.router.backend import Backend
from paceline.router.http.requests import ParsedRequest
from paceline.router.tenants.meter import Meter

ChoiceEvent = tuple[int, StreamEvent]  # the index of a choice, and one of its events
_MAX_RUNNING_CHOICES = MAX_CHOICES  # per HTTP request; further choices wait here instead of in the admission queue


def expand_choices(base: Request, parsed: ParsedRequest) -> list[Request]:
    """Return one request per choice of each prompt, in response order.

    A client's seed applies to every prompt. Otherwise each prompt gets a seed that its choices share, so that identical
    prompts get different completions.
    """
    requests = []
    for index, prompt in enumerate(parsed.prompts or (None,)):
        text, tokens = (prompt, None) if isinstance(prompt, str) else (None, prompt)
        sampling = parsed.sampling
        if parsed.n > 1 and sampling.seed is None:
            sampling = replace(sampling, seed=secrets.randbits(SEED_BITS))
        first = replace(
            base,
            prompt_index=index,
            text=text,
            tokens=tokens,
            sampling=sampling,
            bills_output=not parsed.discards_output,
        )
        requests += [first, *(replace(first, choice=i, repeats_prompt=True) for i in range(1, parsed.n))]
    return requests


def generate_choices(backend: Backend, meter: Meter) -> AsyncGenerator[list[ChoiceEvent]]:
    """Yield the waiting events of all choices. An error in one, or closing this generator, cancels them all.

    Each choice's generator runs in a single task from start to close, because the deadlines and trace contexts inside
    it are bound to a task. A lone choice runs in the caller's task.
    """
    return _single_choice(backend, meter) if len(meter.requests) == 1 else _merged_choices(backend, meter)


async def _single_choice(backend: Backend, meter: Meter) -> AsyncGenerator[list[ChoiceEvent]]:
    async with aclosing(backend.stream(meter.requests[0], meter)) as events:
        async for event in events:
            yield [(0, event)]


async def _merged_choices(backend: Backend, meter: Meter) -> AsyncGenerator[list[ChoiceEvent]]:
    requests = meter.requests
    waiting: list[ChoiceEvent] = []  # at most one of each choice; later rounds gather in its own queue, unbilled
    errors: list[Exception] = []
    num_running = len(requests)
    changed = asyncio.Event()
    taken = asyncio.Event()
    slots = asyncio.Semaphore(_MAX_RUNNING_CHOICES)

    async def run_choice(index: int) -> None:
        """An event has been billed when it arrives here, so none may be dropped or queued after an error."""
        nonlocal num_running
        try:
            async with slots, aclosing(backend.stream(requests[index], meter)) as events:
                async for event in events:
                    waiting.append((index, event))
                    changed.set()
                    await taken.wait()
            num_running -= 1
        except Exception as error:  # noqa: BLE001 - the consumer raises it
            for task in tasks:
                task.cancel()
            errors.append(error)
        changed.set()

    tasks = [asyncio.ensure_future(run_choice(index)) for index in range(len(requests))]
    try:
        while num_running:
            # Started alone would begin a stream, and a refusal would lose its HTTP status. It has no billed output.
            if errors and all(isinstance(event, Started) for _, event in waiting):
                raise errors[0]
            if waiting:
                batch = waiting.copy()
                waiting.clear()
                taken.set()
                taken.clear()
                yield batch
            else:
                changed.clear()
                await changed.wait()
    finally:
        await cancel_and_wait(*tasks)
