"""Runs the same requests in several ways that take turns, so that a machine's changing speed affects all alike."""

import asyncio
import secrets
from collections import Counter
from collections.abc import Awaitable, Callable, Hashable, Iterable, Mapping

REQUESTS_PER_STREAM = 2  # in a turn with several streams; with one each, the load would fall from the start


def batch_size(concurrency: int) -> int:
    return 1 if concurrency == 1 else REQUESTS_PER_STREAM * concurrency


def batches(num_requests: int, concurrency: int) -> list[range]:
    """Divide the requests into those of one turn."""
    size = batch_size(concurrency)
    return [range(start, min(start + size, num_requests)) for start in range(0, num_requests, size)]


def cache_salts(prompts: Iterable[Hashable]) -> list[str]:
    """Return a new salt for each prompt, under which it finds earlier prompts and answers but never its own.

    A salt separates both the prefix cache and the history that lookups draft from. Each way must add its name.
    """
    run, seen = secrets.token_hex(8), Counter[Hashable]()
    salts = []
    for prompt in prompts:
        salts.append(f"{run}-{seen[prompt]}")
        seen[prompt] += 1
    return salts


async def take_turns[R](
    ways: Mapping[str, Callable[[int], Awaitable[R]]], batch: range, concurrency: int
) -> dict[str, list[R]]:
    """Run a batch in each way. They never overlap, since a step's plain requests wait for the others' drafts."""
    names = list(ways)
    first = batch.start // batch_size(concurrency) % len(names)
    results = {name: await _run(ways[name], batch, concurrency) for name in names[first:] + names[:first]}
    return {name: results[name] for name in names}


async def _run[R](request: Callable[[int], Awaitable[R]], batch: range, concurrency: int) -> list[R]:
    slots = asyncio.Semaphore(concurrency)

    async def run_one(index: int) -> R:
        async with slots:
            return await request(index)

    try:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(run_one(index)) for index in batch]
    except ExceptionGroup as failed:
        raise failed.exceptions[0] from None  # report the first failed request
    return [task.result() for task in tasks]
