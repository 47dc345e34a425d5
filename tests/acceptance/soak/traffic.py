"""Concurrent clients that send the workload and judge each reply."""

import asyncio
import itertools
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from enum import Enum
from typing import TextIO

import aiohttp
from paceline.engine.fake.tokenizer import IM_END
from paceline_client import AsyncClient, PacelineError

from bench.lib import stats
from tests.acceptance.chaos.probes import DEADLINE_S, RETRY_DELAY_S
from tests.acceptance.soak import workload
from tests.acceptance.soak.apis import ErrorReply, Reply, send_http, send_sdk
from tests.acceptance.soak.cluster import Cluster, Member
from tests.acceptance.soak.findings import check_none
from tests.acceptance.soak.workload import Request

NUM_CLIENTS = 192
WAVE_S = 0.25  # requests start together, which lets the services batch their work


class Outcome(Enum):
    CORRECT = "correct"
    CANCELLED = "cancelled"
    OVER_BUDGET = "over budget"
    ERROR_REPLY = "error reply"  # HTTP
    DISCONNECTED = "disconnected"  # HTTP
    LOST = "lost"  # the SDK gave up, or an HTTP request hung
    DIFFERENT = "different"
    TRUNCATED = "truncated"  # without any sign of an error


@dataclass(slots=True)
class Exchange:
    """A request and what became of it. Times are Unix seconds."""

    request: Request
    router: Member  # the first that it was sent to
    started_at: float
    ended_at: float = 0.0
    reply: Reply = field(default_factory=Reply)
    expected: list[list[int]] = field(default_factory=list)  # the tokens of each choice
    outcome: Outcome = Outcome.CORRECT
    error: str = ""

    @property
    def full_usage(self) -> tuple[int, int]:
        return len(self.request.prompt_tokens), sum(map(len, self.expected))

    @property
    def failed_over_http(self) -> bool:
        return self.outcome in (Outcome.ERROR_REPLY, Outcome.DISCONNECTED)

    def judge(self) -> None:
        """Compare the reply with the expected output. One that ended early must be a prefix of it."""
        request, reply = self.request, self.reply
        self.expected = [workload.expected_tokens(request, choice) for choice in range(request.num_choices)]
        texts = dict(enumerate(map(workload.text_of, self.expected)))
        reasons = {choice: "stop" if ids[-1] == IM_END else "length" for choice, ids in enumerate(self.expected)}
        matches = all(texts.get(choice, "").startswith(text) for choice, text in reply.texts.items())
        if reply.complete:
            matches &= all(reply.texts[choice] == text for choice, text in texts.items())
            matches &= (reply.finish_reasons, reply.usage) == (reasons, self.full_usage)
            matches &= not request.uses_sdk or reply.token_ids == self.expected[0]
        if not matches:
            self.outcome, self.error = Outcome.DIFFERENT, f"expected {texts} and usage {self.full_usage}, got {reply}"
        elif self.outcome is Outcome.CORRECT and not reply.complete:
            self.outcome = Outcome.TRUNCATED

    def __str__(self) -> str:
        request = self.request
        return (
            f"{request.request_id} of {request.tenant}, {request.api}, stream={request.streamed}, "
            f"n={request.num_choices}, to {self.router.host} from {self.started_at:.3f} to {self.ended_at:.3f}, "
            f"resumes={self.reply.resumes}: {self.outcome.value} {self.error}"
        )


class Traffic:
    """Like a load balancer, it uses both routers until one of them refuses a connection."""

    def __init__(self, cluster: Cluster, seed: int, log: TextIO) -> None:
        self.exchanges: list[Exchange] = []
        self.num_responses = 0  # complete ones; the choices of a request count as one
        self._cluster = cluster
        self._requests = (workload.make_request(seed, number) for number in itertools.count())
        self._log = log
        self._unreachable: set[Member] = set()
        self._sdk_clients: dict[tuple[str, Member], AsyncClient] = {}

    async def run_until(self, should_stop: Callable[[], bool]) -> None:
        """On return, no request is running and all connections are closed."""

        async def run_client() -> None:
            while not should_stop():
                await asyncio.sleep(-time.monotonic() % WAVE_S)
                if (await self._exchange(http, next(self._requests))).failed_over_http:
                    await asyncio.sleep(RETRY_DELAY_S)

        async with AsyncExitStack() as stack:
            stack.push_async_callback(self._close_sdk_clients)
            connector, timeout = aiohttp.TCPConnector(limit=NUM_CLIENTS), aiohttp.ClientTimeout(DEADLINE_S)
            http = await stack.enter_async_context(aiohttp.ClientSession(connector=connector, timeout=timeout))
            tasks = await stack.enter_async_context(asyncio.TaskGroup())
            for _ in range(NUM_CLIENTS):
                tasks.create_task(run_client())

    async def _exchange(self, http: aiohttp.ClientSession, request: Request) -> Exchange:
        router = self._cluster.replaceable["router"]
        if request.seed % 2 or request.tenant in (workload.PINNED, workload.CAPPED) or router in self._unreachable:
            router = self._cluster.permanent["router"]
        exchange = Exchange(request, router, time.time())
        try:
            async with asyncio.timeout(request.cancel_after_s):
                if request.uses_sdk:
                    await send_sdk(self._sdk_client(request.tenant, router), request, exchange.reply)
                else:
                    await send_http(http, router.ready.http, request, exchange.reply)
        except (TimeoutError, PacelineError, ErrorReply, aiohttp.ClientError) as error:
            exchange.outcome, exchange.error = _outcome_of(request, error), f"{type(error).__name__}: {error}"
            if isinstance(error, aiohttp.ClientConnectorError):
                self._unreachable.add(router)
        exchange.ended_at = time.time()
        exchange.judge()
        self.exchanges.append(exchange)
        self.num_responses += exchange.reply.complete
        print(exchange, file=self._log)
        return exchange

    def _sdk_client(self, tenant: str, router: Member) -> AsyncClient:
        if (tenant, router) not in self._sdk_clients:
            addresses = [member.ready.address for member in dict.fromkeys((router, self._cluster.permanent["router"]))]
            self._sdk_clients[tenant, router] = AsyncClient(addresses, api_key=workload.api_key(tenant))
        return self._sdk_clients[tenant, router]

    async def _close_sdk_clients(self) -> None:
        while self._sdk_clients:
            await self._sdk_clients.popitem()[1].close()


def _outcome_of(request: Request, error: Exception) -> Outcome:
    if request.tenant == workload.CAPPED and "budget of" in str(error):
        return Outcome.OVER_BUDGET
    if isinstance(error, PacelineError):
        return Outcome.LOST
    if isinstance(error, TimeoutError):
        return Outcome.LOST if request.cancel_after_s is None else Outcome.CANCELLED
    return Outcome.ERROR_REPLY if isinstance(error, ErrorReply) else Outcome.DISCONNECTED


def check_responses(exchanges: Sequence[Exchange], min_responses: int) -> bool:
    counts = Counter((exchange.request.api, exchange.request.streamed, exchange.outcome) for exchange in exchanges)
    kinds = list(itertools.product(workload.API_WEIGHTS, (False, True)))
    print(f"\n{'requests':30}", *(outcome.value for outcome in Outcome), sep="  ")
    for api, streamed in kinds:
        cells = (f"{counts[api, streamed, outcome]:{len(outcome.value)}}" for outcome in Outcome)
        print(f"{api + ', streamed' * streamed:30}", *cells, sep="  ")
    complete = [exchange for exchange in exchanges if exchange.reply.complete]
    print(
        f"{sum(exchange.full_usage[1] for exchange in complete)} output tokens; "
        f"{sum(exchange.request.num_choices > 1 for exchange in complete)} responses with several choices, "
        f"{sum(exchange.reply.resumes > 0 for exchange in complete)} resumed, "
        f"{sum(exchange.reply.unaudited for exchange in complete)} marked unaudited; "
        f"the slowest took {max(exchange.ended_at - exchange.started_at for exchange in exchanges):.1f} s"
    )
    every_api = all(counts[*kind, Outcome.CORRECT] for kind in kinds)
    enough = len(complete) >= min_responses and every_api
    met = stats.bars({f"at least {min_responses} responses, through every API: {len(complete)}": enough})
    for outcome in (Outcome.LOST, Outcome.DIFFERENT, Outcome.TRUNCATED):
        met &= check_none(f"response {outcome.value}", (item for item in exchanges if item.outcome is outcome))
    unexplained = [item for item in exchanges if item.failed_over_http and item.ended_at < item.router.ended_at]
    return check_none("HTTP failure on a live router", unexplained) and met
