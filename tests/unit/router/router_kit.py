"""A router over real streams to scripted workers, for tests."""

import random
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

from paceline.common.config.router import RouterConfig
from paceline.common.types.requests import Committed, Completed, Event, Request, SamplingRequest
from paceline.router.router import Router
from paceline.router.spans import RouterSpans

from tests.support.waiting import PATIENCE_S, PATIENT_ROUTER, until
from tests.unit.router.router_workers import Scripted, ScriptedDraft, ScriptedVerifier

PROMPT = (97, 98, 99)


@asynccontextmanager
async def cluster(
    targets: Sequence[ScriptedVerifier],
    drafts: Sequence[ScriptedDraft] = (),
    spans: RouterSpans | None = None,
    on_request: Any = None,
    **settings: Any,
) -> AsyncIterator[Router]:
    workers: list[Scripted] = [*targets, *drafts]
    for worker in workers:
        await worker.start()
    config = RouterConfig(
        verifiers=tuple(worker.address for worker in targets),
        drafts=tuple(worker.address for worker in drafts),
        **({**PATIENT_ROUTER, "reconnect_max_s": PATIENCE_S} | settings),
    )
    router = await Router.connect(
        config, rng=random.Random(7), spans=spans, on_request=on_request, timeout_s=PATIENCE_S
    )
    try:
        await until(lambda: all(worker.up for worker in router.snapshot().workers), "every worker to be up")
        yield router
    finally:
        await router.close()
        for worker in workers:
            await worker.kill()


def ask(count: int = 40, seed: int = 1, **fields: Any) -> Request:
    return replace(Request(tokens=PROMPT, sampling=SamplingRequest(max_tokens=count, seed=seed)), **fields)


async def collect(router: Router, request: Request) -> list[Event]:
    return [event async for event in router.generate(request)]


def tokens_of(events: Sequence[Event]) -> tuple[int, ...]:
    return tuple(token for event in events if isinstance(event, Committed) for token in event.verdict.tokens)


def completed(events: Sequence[Event]) -> Completed:
    last = events[-1]
    assert isinstance(last, Completed)
    return last
