"""Clients that keep a service overloaded with every kind of call, and the bars for what they saw."""

import asyncio
import random
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence

from bench.lib import stats
from tests.acceptance.chaos.workload import FaultSpan
from tests.acceptance.overload.calls import MAX_CHOICES, QUEUED_S, Call, Caller, Outcome, Send, cancelled_after
from tests.acceptance.overload.service import PRIMARY, ROUTE
from tests.acceptance.soak.findings import check_none

NUM_CLIENTS = 24  # well above the verifiers' sessions plus the tenant's queue
BACKOFF_S = 1.0  # after a refusal or an error
ROUTED_SHARE = 0.4

SDK = "SDK"
HTTP = "HTTP"
HTTP_STREAM = "HTTP, streamed"
RETRY = "gRPC retry"
RETRY_AND_CANCEL = "gRPC retry, first call cancelled"
RESUME = "gRPC resume"
UNKNOWN_RESUME = "gRPC resume of an unknown session"
CANCELLED_GRPC = "gRPC, cancelled"
CANCELLED_HTTP = "HTTP, cancelled"


class Crowd:
    def __init__(self, caller: Caller, seed: int) -> None:
        self.calls: list[Call] = []
        self._caller = caller
        self._rng = random.Random(f"crowd {seed}")

    async def run_until(self, should_stop: Callable[[], bool]) -> None:
        """On return, no call is running."""

        async def run_client() -> None:
            while not should_stop():
                call = await self._caller.attempt(*self._next_call())
                self.calls.append(call)
                if call.outcome is not Outcome.SERVED:
                    await asyncio.sleep(self._rng.uniform(0, 2 * BACKOFF_S))

        async with asyncio.TaskGroup() as tasks:
            for _ in range(NUM_CLIENTS):
                tasks.create_task(run_client())

    def _next_call(self) -> tuple[Send, Call]:
        caller, rng = self._caller, self._rng
        patience_s = rng.uniform(QUEUED_S, 5 * QUEUED_S)
        senders = {
            SDK: caller.sdk,
            HTTP: caller.http,
            HTTP_STREAM: caller.http_stream,
            RETRY: caller.retry,
            RETRY_AND_CANCEL: caller.retry_and_cancel_first,
            RESUME: caller.resume,
            UNKNOWN_RESUME: caller.unknown_resume,
            CANCELLED_GRPC: cancelled_after(patience_s, caller.grpc),
            CANCELLED_HTTP: cancelled_after(patience_s, caller.http_stream),
        }
        kind = rng.choice(list(senders))
        is_routed = kind != UNKNOWN_RESUME and rng.random() < ROUTED_SHARE
        num_choices = rng.randint(1, MAX_CHOICES) if kind in (HTTP, HTTP_STREAM, CANCELLED_HTTP) else 1
        return senders[kind], Call(kind, ROUTE if is_routed else PRIMARY, num_choices)


def check_calls(calls: Sequence[Call], faults: Sequence[FaultSpan] = ()) -> bool:
    """Print the outcomes and the bars. Only a call that overlaps one of ``faults`` may be interrupted."""
    counts = Counter((call.kind, call.outcome) for call in calls)
    print(f"\n{'calls under overload':36}", *(outcome.value for outcome in Outcome), sep="  ")
    for kind in sorted({call.kind for call in calls}):
        print(f"{kind:36}", *(f"{counts[kind, outcome]:{len(outcome.value)}}" for outcome in Outcome), sep="  ")
    failures = defaultdict[str, list[Call]](list)
    for call in _with(Outcome.FAILED, calls):
        failures[re.sub(r"\w*\d\w*", "", call.detail)].append(call)  # without ids and numbers
    examples = (f"{len(group)} like {group[0]}, during {_met_by(group, faults)}" for group in failures.values())
    met = check_none("kind of failure, wrong text or unclear refusal", examples)
    unexplained = (call for call in _with(Outcome.INTERRUPTED, calls) if not _met_by([call], faults))
    met &= check_none("call interrupted without a fault", unexplained)
    return stats.bars({f"{what}: {count}": count > 0 for what, count in _coverage(calls).items()}) and met


def _with(outcome: Outcome, calls: Sequence[Call]) -> list[Call]:
    return [call for call in calls if call.outcome is outcome]


def _met_by(calls: Sequence[Call], faults: Sequence[FaultSpan]) -> list[str]:
    """Return the names of the faults that overlap one of the calls."""
    return [
        fault.name
        for fault in faults
        if any(call.started_at < fault.ended_at and call.ended_at > fault.started_at for call in calls)
    ]


def _coverage(calls: Sequence[Call]) -> dict[str, int]:
    served = _with(Outcome.SERVED, calls)
    refused = Counter(call.kind for call in _with(Outcome.REFUSED, calls))
    while_queued = Counter(call.kind for call in calls if call.acted_while_queued)
    return {
        "refused with 429": refused[HTTP] + refused[HTTP_STREAM],
        "refused with RESOURCE_EXHAUSTED": refused[SDK] + refused[RETRY] + refused[RETRY_AND_CANCEL],
        "retried while queued": while_queued[RETRY] + while_queued[RETRY_AND_CANCEL],
        "cancelled while queued": while_queued[CANCELLED_GRPC] + while_queued[CANCELLED_HTTP],
        "served after a retry": sum(call.kind in (RETRY, RETRY_AND_CANCEL) for call in served),
        "served after a resume": sum(call.kind == RESUME for call in served),
        "served with several choices": sum(call.num_choices > 1 for call in served),
        "served by the fallback": sum(call.fell_back for call in served),
    }
