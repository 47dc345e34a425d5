"""Verifiers with a Redis cache tier: no Redis fault changes a token, and tenants share no KV blocks."""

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

from tests.acceptance.cache_faults.faults import FAULTS, RedisUnderTest
from tests.acceptance.cache_faults.workload import make_streams, requests_per_stream, run_fault_phases
from tests.acceptance.chaos.probes import ResponseOutcome
from tests.e2e.hosting import PATIENT, log_tails, logs_on_failure
from tests.support.redis_servers import program
from tests.support.waiting import PATIENCE_S, bounded, until

pytestmark = [pytest.mark.e2e, pytest.mark.asyncio(loop_scope="module")]

KEYS = {"key-of-ada": "ada", "key-of-bob": "bob"}
MODEL = "fake:step_ms=2,row_ms=1,eos=0"  # prefill is so slow that loading a block always beats recomputing it
BLOCK_TOKENS = 32
PROMPT = "What one tenant has computed is nothing to another, whatever that one says of itself. " * 2
SMALL_CACHES = (
    "verifier.engine.kv_tokens=768",  # fits two sessions, so other prefixes are soon evicted
    "verifier.cache.memory_bytes=1024",  # … and must be loaded from Redis
    "verifier.cache.write=through",
    "verifier.cache.redis_budget_ms=1000",  # so that few reads time out on a slow machine
)
REDIS_BYTES = 16 << 20
FAULT_S = 0.5
STREAMS, CHARACTERS = 4, 300


@dataclass(frozen=True, slots=True)
class Deployment:
    cluster: LocalCluster
    redis: RedisUnderTest


@pytest.fixture(scope="module")
def keys(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An API keys file with one key per tenant."""
    path: Path = tmp_path_factory.mktemp("keys") / "keys.yaml"
    path.write_text("".join(f"{key}: {tenant}\n" for key, tenant in KEYS.items()))
    return path


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def deployment(keys: Path) -> AsyncIterator[Deployment]:
    program()
    async with RedisUnderTest(REDIS_BYTES) as redis:
        settings = (*PATIENT, *SMALL_CACHES, f"verifier.cache.redis={redis.url}", f"router.api_keys_file={keys}")
        async with LocalCluster(ClusterSpec(model=MODEL, verifiers=2, settings=settings)) as cluster:
            yield Deployment(cluster, redis)


async def test_two_tenants_share_no_block(deployment: Deployment) -> None:
    async def complete(key: str, **fields: object) -> tuple[str, int]:
        """Return the completion text and the number of cached prompt tokens."""
        body = {"prompt": PROMPT, "max_tokens": 4, "temperature": 0, **fields}
        headers = {"authorization": f"Bearer {key}"}
        async with httpx.AsyncClient(base_url=deployment.cluster.http_url, timeout=PATIENCE_S, trust_env=False) as http:
            response = (await http.post("/v1/completions", json=body, headers=headers)).raise_for_status().json()
        return response["choices"][0]["text"], response["usage"]["prompt_tokens_details"]["cached_tokens"]

    async def wait_for_blocks(count: int) -> None:
        async def stored() -> bool:
            return len(await deployment.redis.block_keys()) == count

        await until(stored, f"{count} blocks in Redis", lambda: log_tails(deployment.cluster.log_dir))

    await deployment.redis.client.flushall()
    num_blocks = (len(PROMPT) - 1) // BLOCK_TOKENS
    expected, cached = await complete("key-of-ada")
    assert cached == 0
    await wait_for_blocks(num_blocks)
    ada_blocks = set(await deployment.redis.block_keys())
    repeated, cached = await complete("key-of-ada")
    assert repeated == expected
    assert cached >= num_blocks * BLOCK_TOKENS

    # Only the API key selects the tenant: OpenAI's prompt_cache_key and user fields cannot claim another's blocks.
    assert await complete("key-of-bob", prompt_cache_key="ada", user="ada") == (expected, 0)
    await wait_for_blocks(2 * num_blocks)
    assert ada_blocks < set(await deployment.redis.block_keys())


async def test_no_redis_fault_changes_a_token(deployment: Deployment) -> None:
    requests = requests_per_stream(STREAMS, CHARACTERS)
    async with (
        logs_on_failure(lambda: log_tails(deployment.cluster.log_dir)),
        AsyncClient(deployment.cluster.grpc_address, api_key="key-of-ada") as client,
    ):
        streams = make_streams(client, requests)
        await bounded(asyncio.gather(*(stream.record_baseline() for stream in streams)))  # baseline, with a cold cache
        phases = await run_fault_phases(
            deployment.cluster, streams, deployment.redis, FAULTS, FAULT_S
        )  # each phase has its own timeout
    counts = {phase.name: phase.counts for phase in phases}
    for fault in FAULTS:
        assert fault.shows_in(counts[fault.name]), f"{fault.name}: the verifiers counted {counts[fault.name]}"
    for probe in (probe for stream in streams for probe in stream.probes):
        assert probe.responses
        for response in probe.responses:
            assert response.outcome is ResponseOutcome.IDENTICAL, f"{probe.name}: {response.detail}"
