"""Fills every verifier of an idle service, so that the fate of each further call is certain."""

import asyncio
import secrets
from contextlib import AsyncExitStack
from functools import partial

from bench.lib import stats
from tests.acceptance.overload.calls import MAX_CHOICES, Call, Caller, Outcome, Send
from tests.acceptance.overload.service import FALLBACK, PRIMARY, ROUTE, VERIFIER_SESSIONS, Service, status_of
from tests.support.waiting import bounded, until

ENDLESS_TOKENS = 12_000  # outlasts the drill; a verifier's KV cache holds two such requests


async def check_full_service(service: Service, caller: Caller) -> bool:
    print("\nwhile every verifier is full:")
    async with AsyncExitStack() as blockers:
        for model in [PRIMARY] * service.num_primary_verifiers + [FALLBACK]:
            for _ in range(VERIFIER_SESSIONS):
                stream = await blockers.enter_async_context(caller.open(caller.request(model, ENDLESS_TOKENS)))
                await bounded(stream.read())
        met = await _check_cancellation(service, caller)
        met &= await _check_refusals(service, caller)
        queued = await _enqueue(service, caller, caller.grpc, Call("a queued call that gets room"))
    return _expect(await queued, Outcome.SERVED) and met


async def _enqueue(service: Service, caller: Caller, send: Send, call: Call) -> asyncio.Task[Call]:
    """Return once the status shows the call as waiting, or it has ended. The queue must be empty."""
    task = asyncio.create_task(caller.attempt(send, call))

    async def is_queued() -> bool:
        return task.done() or await service.num_waiting() > 0

    await until(is_queued, f"{call.kind} to be queued")
    return task


async def _check_cancellation(service: Service, caller: Caller) -> bool:
    async def is_empty() -> bool:
        return not await service.num_waiting()

    met = True
    async with service.replicas() as replicas:
        # A replica counts only its own sessions, so another one would pass the call on, for a verifier to refuse.
        (filled,) = [replica for replica in replicas if (await status_of(replica))["stats"]["under_way"]]
        over_http = partial(caller.http, via=filled), Call("HTTP", num_choices=MAX_CHOICES)
        for send, call in (over_http, (caller.grpc, Call("gRPC"))):
            task = await _enqueue(service, caller, send, call)
            if not (was_queued := task.cancel()):
                print(f"  {call}")
            await until(is_empty, "a cancelled call to leave the queue")
            met &= stats.bars({f"a call over {call.kind} is queued until it is cancelled:": was_queued})
    return met


async def _check_refusals(service: Service, caller: Caller) -> bool:
    """These calls wait together, so that the drill lasts only one queue timeout."""
    with_key = partial(caller.grpc, key=secrets.token_hex(16))
    first = await _enqueue(service, caller, with_key, Call("a queued call that is retried"))
    routed, *others = await asyncio.gather(
        caller.attempt(caller.grpc, Call("a call with a fallback", ROUTE)),
        caller.attempt(partial(with_key, retry_number=1), Call("its retry")),
        caller.attempt(caller.sdk, Call("a call of the SDK")),
        caller.attempt(caller.http_stream, Call("a stream of several choices", num_choices=MAX_CHOICES)),
    )
    met = _expect(await first, Outcome.INTERRUPTED)
    met &= _expect(routed, Outcome.REFUSED, Outcome.TIMED_OUT)
    for call in others:
        met &= _expect(call, Outcome.REFUSED)
    return met


def _expect(call: Call, *outcomes: Outcome) -> bool:
    if call.outcome not in outcomes:
        print(f"  {call}")
    expected = " or ".join(outcome.value for outcome in outcomes)
    return stats.bars({f"{call.kind} is {expected}:": call.outcome in outcomes})
