"""Verifiers that keep what they compute in Redis: no fault of it costs a token, and tenants share nothing."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import httpx
import pytest
import pytest_asyncio
from paceline.local.cluster import LocalCluster
from paceline.local.spec import ClusterSpec
from paceline_client import AsyncClient

from tests.acceptance.cache_faults.faults import FAULTS, Victim
from tests.acceptance.cache_faults.ordeal import ordeal, questions, streams_of
from tests.acceptance.chaos.riders import End
from tests.e2e.hosting import PATIENT, on_failure, tails
from tests.redis_servers import program
from tests.waiting import PATIENCE_S, bounded, until

pytestmark = [pytest.mark.e2e, pytest.mark.asyncio(loop_scope="module")]

KEYS = {"key-of-ada": "ada", "key-of-bob": "bob"}
MODEL = "fake:step_ms=2,row_ms=1,eos=0"  # a token of a prompt takes so long that reading it is always sooner
BLOCK = 32
PROMPT = "What one tenant has computed is nothing to another, whatever that one says of itself. " * 2
SMALL = (
    "verifier.engine.kv_tokens=768",  # two sessions: what others computed is soon forgotten …
    "verifier.cache.memory_bytes=1024",  # … and read from Redis
    "verifier.cache.write=through",
    "verifier.cache.redis_budget_ms=1000",  # so that little is late on a slow machine
)
REDIS_BYTES = 16 << 20
FAULT_S = 0.5
STREAMS, CHARACTERS = 4, 300


@dataclass(frozen=True, slots=True)
class House:
    """A cluster, and the Redis it uses."""

    cluster: LocalCluster
    redis: Victim


@pytest.fixture(scope="module")
def keys(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A file with the tenants' keys."""
    path: Path = tmp_path_factory.mktemp("keys") / "keys.yaml"
    path.write_text("".join(f"{key}: {tenant}\n" for key, tenant in KEYS.items()))
    return path


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def house(keys: Path) -> AsyncIterator[House]:
    program()
    async with Victim(REDIS_BYTES) as redis:
        settings = (*PATIENT, *SMALL, f"verifier.cache.redis={redis.url}", f"router.api_keys_file={keys}")
        async with LocalCluster(ClusterSpec(model=MODEL, verifiers=2, settings=settings)) as cluster:
            yield House(cluster, redis)


async def test_two_tenants_share_no_block(house: House) -> None:
    async def ask(key: str, **said: object) -> tuple[str, int]:
        """The answer, and how many tokens of the prompt had been computed before."""
        body = {"prompt": PROMPT, "max_tokens": 4, "temperature": 0, **said}
        headers = {"authorization": f"Bearer {key}"}
        async with httpx.AsyncClient(base_url=house.cluster.http_url, timeout=PATIENCE_S, trust_env=False) as web:
            told = (await web.post("/v1/completions", json=body, headers=headers)).raise_for_status().json()
        return told["choices"][0]["text"], told["usage"]["prompt_tokens_details"]["cached_tokens"]

    async def kept(count: int) -> None:
        async def are_there() -> bool:
            return len(await house.redis.records()) == count

        await until(are_there, f"{count} blocks in Redis", lambda: tails(house.cluster.log_dir))

    await house.redis.client.flushall()
    blocks = (len(PROMPT) - 1) // BLOCK
    expected, cached = await ask("key-of-ada")
    assert cached == 0
    await kept(blocks)
    hers = set(await house.redis.records())
    again, cached = await ask("key-of-ada")
    assert again == expected
    assert cached >= blocks * BLOCK

    # What a caller says of itself changes nothing: neither a key for caches, as OpenAI has it, nor a user's name.
    assert await ask("key-of-bob", prompt_cache_key="ada", user="ada") == (expected, 0)
    await kept(2 * blocks)
    assert hers < set(await house.redis.records())


async def test_no_fault_of_redis_costs_a_token(house: House) -> None:
    asked = questions(STREAMS, CHARACTERS)
    async with (
        on_failure(lambda: tails(house.cluster.log_dir)),
        AsyncClient(house.cluster.grpc_address, api_key="key-of-ada") as client,
    ):
        streams = streams_of(client, asked)
        await bounded(asyncio.gather(*(stream.learn() for stream in streams)))  # as computed: nobody asked before
        phases = await ordeal(house.cluster, streams, house.redis, FAULTS, FAULT_S)  # each of them is bounded
    counts = {phase.name: phase.counts for phase in phases}
    for fault in FAULTS:
        assert fault.shows_in(counts[fault.name]), f"{fault.name}: the verifiers counted {counts[fault.name]}"
    for rider in (rider for stream in streams for rider in stream.riders):
        assert rider.answers
        for answer in rider.answers:
            assert answer.end is End.SAME, f"{rider.name}: {answer.words}"
