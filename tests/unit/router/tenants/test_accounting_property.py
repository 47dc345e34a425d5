"""Over random histories, what clients were told equals the usage report and the budgets' charge, within the bound."""

import asyncio
import json
import random
from collections import Counter
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass

import pytest
from paceline.common.types.errors import Leaving, Overloaded
from paceline.common.types.requests import Budget, Quota, Request, Resume, Started
from paceline_client import AsyncClient, OverloadedError

from tests.support.waiting import until
from tests.unit.router.router_kit import PROMPT, ask, collect
from tests.unit.router.routes.kit import WITH_FALLBACK, key_of, router, verifiers
from tests.unit.router.tenants.kit import AMPLE, charged, read, reported, resuming

MAX_TOKENS = 6
LARGEST_CHOICE = 64 + MAX_TOKENS  # a chat's prompt includes its template
LIMITS = {"ample": (AMPLE, AMPLE), "few-tokens": (150, AMPLE), "few-responses": (AMPLE, 9)}  # tokens, responses
# Nothing waits, because the streams that hold reservations advance only in later steps.
TENANTS = {
    name: {"tokens_per_month": tokens, "responses_per_month": responses, "max_waiting": 0}
    for name, (tokens, responses) in LIMITS.items()
}
MESSAGES = [{"role": "user", "content": "a"}]


@dataclass
class OpenStream:
    """Read from the router directly, so that no network buffer hides how many tokens were delivered."""

    request: Request
    events: object
    started: Started
    received: tuple[int, ...]
    router_index: int


class Cluster:
    """Two routers, the steps that clients and operators can take, and what the clients have been told."""

    def __init__(self, folder, workers, rng):
        self.folder, self.workers, self.rng = folder, workers, rng
        self.routers, self.exits = [None, None], [AsyncExitStack(), AsyncExitStack()]
        self.streams = []
        self.tokens, self.responses = Counter(), Counter()

    async def start(self, index):
        starting = router(self.folder, self.workers, WITH_FALLBACK, TENANTS)
        self.routers[index] = await self.exits[index].enter_async_context(starting)

    async def stop(self):
        for stream in self.streams:
            await stream.events.aclose()
        for exits in self.exits:
            await exits.aclose()

    def told(self, tenant, num_tokens, num_responses):
        self.tokens[tenant] += num_tokens
        self.responses[tenant] += num_responses

    def request(self, **fields):
        tenant = self.rng.choice(list(LIMITS))
        budgets = tuple(map(Budget, ("tokens", "responses"), ("month", "month"), LIMITS[tenant]))
        return ask(MAX_TOKENS, tenant=tenant, quota=Quota(max_waiting=0, budgets=budgets), **fields)

    async def generate(self, api):
        rng = self.rng
        served, tenant, stream = rng.choice(self.routers), rng.choice(list(LIMITS)), rng.random() < 0.5
        n, prompts, max_tokens = (
            rng.choice((1, 2, 5)),
            ["a", "bcd", "ef"][: rng.randint(1, 3)],
            rng.randint(1, MAX_TOKENS),
        )
        if api == "grpc":
            async with AsyncClient(served.address, api_key=key_of(tenant)) as client:
                try:
                    usage = (await client.generate("abc", model="assistant", max_tokens=max_tokens)).usage
                except OverloadedError:
                    assert tenant != "ample"
                else:
                    self.told(tenant, usage.prompt_tokens + usage.completion_tokens, 1)
            return
        openai = {"n": n, "max_tokens": max_tokens, "stream_options": {"include_usage": True} if stream else None}
        fields, num_choices = {
            "completions": ({"prompt": prompts, **openai}, n * len(prompts)),
            "chat/completions": ({"messages": MESSAGES, **openai}, n),
            "responses": ({"input": "a", "max_output_tokens": max_tokens}, 1),
            "messages": ({"messages": MESSAGES, "max_tokens": max_tokens}, 1),
        }[api]
        response = await post(served, tenant, api, stream=stream, **fields)
        if response.status_code == 429 and tenant != "ample":
            return
        assert response.status_code == 200, response.text
        usage = {}
        for part in chunks_of(response) if stream else [response.json()]:
            usage |= (part.get("response") or part.get("message") or part).get("usage") or {}
        parts = ("input_tokens", "cache_read_input_tokens", "output_tokens")  # of Messages, which has no total
        self.told(tenant, usage.get("total_tokens") or sum(usage[name] for name in parts), num_choices)

    async def burst(self):
        apis = ["completions", "chat/completions", "responses", "messages", "grpc"] * 2
        await asyncio.gather(*map(self.generate, self.rng.sample(apis, len(apis))))

    async def fall_back(self):
        self.workers[0].script.overloaded = True
        await self.burst()
        self.workers[0].script.overloaded = False

    async def open_stream(self):
        request, index = self.request(model="assistant"), self.rng.randrange(2)
        events, num_tokens = self.routers[index].router.generate(request), self.rng.randint(1, MAX_TOKENS - 1)
        with suppress(Overloaded):
            self.streams.append(OpenStream(request, events, *await read(events, num_tokens), index))
            self.told(request.tenant, len(PROMPT) + num_tokens, 1)

    async def cancel(self):
        if self.streams:
            await self.streams.pop().events.aclose()

    async def reconnect(self):
        if self.streams:
            stream = self.streams.pop(0)
            await stream.events.aclose()
            await self.resume(stream, stream.router_index)

    async def resume(self, stream, index):
        """Resume after losing some tokens, and perhaps replay that resume."""
        tenant, kept = stream.request.tenant, stream.received[: self.rng.randint(0, len(stream.received))]
        request = resuming(stream.request, stream.started, kept)
        completed = (await collect(self.routers[index].router, request))[-1]
        self.told(tenant, completed.completion_tokens - len(stream.received), 0)
        if not self.streams:
            await self.pay_in_full(request)

    async def invent_resume(self):
        resume = Resume(PROMPT, (self.rng.randrange(65, 91),) * 3, 1, "class-a", 1, "invented")
        await self.pay_in_full(self.request(model="big", tokens=None, resume=resume))

    async def pay_in_full(self, request):
        with suppress(Overloaded):
            completed = (await collect(self.rng.choice(self.routers).router, request))[-1]
            self.told(request.tenant, completed.prompt_tokens + completed.completion_tokens, 1)

    async def drain_and_restart(self):
        index, big = self.rng.randrange(2), self.workers[0]
        served, num_steps = self.routers[index], len(big.message_sizes) + self.rng.randint(1, 12)
        fields = {"prompt": "abc", "n": 3, "max_tokens": 4000}
        cut_off = asyncio.gather(*(post(served, "ample", "completions", stream=s, **fields) for s in (False, True)))
        await until(lambda: len(big.message_sizes) >= num_steps)
        await served.router.close()
        buffered, streamed = await cut_off
        assert buffered.status_code == 503
        if choices := [choice for chunk in chunks_of(streamed) for choice in chunk.get("choices", ())]:
            self.told("ample", 3 + sum(len(c["text"]) for c in choices), len({c["index"] for c in choices}))
        await self.exits[index].aclose()
        await self.start(index)
        for stream in [stream for stream in self.streams if stream.router_index == index]:
            self.streams.remove(stream)
            with pytest.raises(Leaving):
                await anext(stream.events)
            await self.resume(stream, self.rng.randrange(2))


def post(served, tenant, api, **fields):
    return served.http.post(f"/v1/{api}", json={"model": "assistant", **fields}, headers={"x-api-key": key_of(tenant)})


def chunks_of(response):
    return [json.loads(line[6:]) for line in response.text.splitlines() if line.startswith("data: {")]


@pytest.mark.parametrize("seed", [0, 1, 10])
async def test_clients_the_report_and_the_budgets_agree(tmp_path, seed):
    rng = random.Random(seed)
    async with verifiers() as workers, AsyncExitStack() as stack:
        cluster = Cluster(tmp_path, workers, rng)
        stack.push_async_callback(cluster.stop)
        for index in range(2):
            await cluster.start(index)
        steps = [cluster.burst, cluster.fall_back, cluster.cancel, cluster.reconnect, cluster.invent_resume]
        steps = 2 * [*steps, cluster.drain_and_restart, *[cluster.open_stream] * 5]
        for step in rng.sample(steps, len(steps)):
            await step()
            for tenant, (max_tokens, max_responses) in LIMITS.items():
                assert cluster.tokens[tenant] < max_tokens + LARGEST_CHOICE
                assert cluster.responses[tenant] <= max_responses
    for tenant in LIMITS:
        told = cluster.tokens[tenant], cluster.responses[tenant]
        assert told == reported(tmp_path, tenant) == await charged(tmp_path, tenant), tenant
        assert min(told) > 0
