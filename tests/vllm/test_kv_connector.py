"""A prefix that one vLLM verifier computed is loaded by another, from a real Redis or a folder."""

import asyncio
import json
import signal
from dataclasses import replace

import grpc
import pytest
from paceline.cache.prefixes.blocks import HEADER_BYTES, KEY_BYTES
from paceline.cache.prefixes.record import Record
from paceline.engine.round_engine import BatchUpdate
from paceline.v1 import verifier_pb2 as pb
from paceline.v1.verifier_pb2_grpc import VerifierServiceStub

from tests.acceptance.cache_faults.faults import RedisUnderTest
from tests.support.redis_servers import MAX_BYTES, redis_server
from tests.support.waiting import PATIENCE_S, until
from tests.unit.common.runtime.main_kit import start, stop_worker
from tests.vllm.cache_kit import ARGS, WIDE, Client, new_verifier, start_target, store_records, stored_records
from tests.vllm.cpu_settings import CPU_ARGS
from tests.vllm.kit import K

BLOCK = 64  # tokens in 1 MiB: two pages


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    with start_target(tmp_path_factory.mktemp("model"), WIDE) as target:
        assert target.engine.block_cache.layout.alignment == BLOCK
        yield target


@pytest.fixture
async def redis():
    async with redis_server() as server:
        yield server


@pytest.fixture
async def stored(target, redis):
    """A session whose three blocks a verifier has left in Redis, and its output."""
    source, expected = target.request(temperature=0.9, seed=5)
    async with new_verifier(target, redis=redis.url) as first:
        assert await first.generate(source, expected) == (expected, 0)
        await first.until_written("redis", 3)
    return source, expected


async def rewrite_records(url, change):
    """Replace each record by ``change(key, record)``."""
    records = await stored_records(url)
    key = slice(HEADER_BYTES - 8 - KEY_BYTES, HEADER_BYTES - 8)  # Redis's name has only part of it
    await store_records(url, {name: change(record[key], record) for name, record in records.items()})


@pytest.mark.quick
async def test_a_verifier_in_another_process_loads_the_prefix_from_redis(target, redis, stored, monkeypatch):
    source, expected = stored
    monkeypatch.setenv("PYTHONHASHSEED", "1234")  # seeds vLLM's own block hashes
    settings = (
        "engine.name=vllm",
        f"engine.model={target.folder}",
        f"engine.vllm.args={json.dumps([*CPU_ARGS, *ARGS, '--max-num-seqs=2'])}",
        f"engine.vllm.num_speculative_tokens={K}",
        f"cache.redis={redis.url}",
        f"cache.redis_budget_ms={1e3 * PATIENCE_S}",
    )
    child, ready = await asyncio.to_thread(start, "verifier", *settings)
    try:
        async with grpc.aio.insecure_channel(ready.address) as channel:
            second = Client(VerifierServiceStub(channel))
            await second.until_tiers_are_up()
            assert await second.generate(source, expected) == (expected, 3 * BLOCK)
            tiers = (await second.stub.DescribeCache(pb.DescribeCacheRequest(), timeout=PATIENCE_S)).tiers
    finally:
        stop_worker(child, signal.SIGTERM)
    counters = {tier.name: tier.counters for tier in tiers}
    assert (counters["redis"]["read"], counters["memory"]["kept"]) == (3, 3)  # and nothing from the probe


async def test_wrong_bytes_under_a_valid_checksum_would_change_the_tokens(target, redis, stored):
    source, expected = stored
    await rewrite_records(redis.url, lambda key, record: bytes(Record.of(key, bytes(len(record) - HEADER_BYTES)).data))
    async with new_verifier(target, redis=redis.url) as second:
        tokens, cached = await second.generate(source, expected)
    assert cached == 3 * BLOCK
    assert tokens != expected


@pytest.mark.quick
async def test_a_corrupt_record_is_recomputed_and_replaced(target, redis, stored):
    source, expected = stored
    async with new_verifier(target, redis=redis.url) as second:
        _, middle, _ = keys_of(second, source)
        await rewrite_records(redis.url, lambda key, record: record[:-1] + bytes([record[-1] ^ (key == middle)]))
        assert await second.generate(source, expected) == (expected, BLOCK)
        assert second.tiers.counters()["redis"]["damaged"] == 1
        await second.until_written("redis", 1)
    async with new_verifier(target, redis=redis.url) as third:
        assert await third.generate(source, expected) == (expected, 3 * BLOCK)


def keys_of(client, source):
    chain = client.chain(source)
    return [link.key for block in chain.full_blocks(0, chain.end) for link in block.links]


async def test_a_stopped_redis_costs_only_the_hit(target, redis, stored):
    source, expected = stored
    async with new_verifier(target, redis=redis.url) as second:
        await redis.stop()
        assert await second.generate(source, expected) == (expected, 0)
        await until(lambda: second.tiers.states()[1].trouble, "the status to report Redis")


async def test_a_hot_prefix_returns_to_a_redis_that_restarted_empty(target):
    source, expected = target.request(max_tokens=1)
    cache = {"write": "selective", "memory_bytes": 1 << 20}
    async with RedisUnderTest(MAX_BYTES) as redis, new_verifier(target, redis=redis.url, **cache) as verifier:
        for name in ("first", "second"):
            await verifier.generate(replace(source, session_id=name), expected)
        await verifier.until_written("redis", 3)
        await redis.stop()
        await redis.start()

        async def is_back():
            return all(await verifier.tiers.tiers[0]._store.put([Record.of(bytes(KEY_BYTES), b"back")]))

        await until(is_back, "a reconnection")
        assert await verifier.generate(replace(source, session_id="again"), expected) == (expected, 3 * BLOCK)
        await verifier.until_written("redis", 6)
        assert len(await stored_records(redis.url)) == 1 + 3


async def test_another_tenant_and_prompt_logprobs_load_nothing(target, redis, stored):
    source, expected = stored
    scored = replace(source, session_id="scored", sampling=replace(source.sampling, prompt_logprobs=0))
    async with new_verifier(target, redis=redis.url) as second:
        assert await second.generate(replace(source, tenant="other"), expected) == (expected, 0)
        assert await second.generate(scored, expected) == (expected, 0)
        assert second.tiers.counters()["redis"]["read"] == 0


async def test_sessions_with_one_prefix_load_it_once(target, redis, stored):
    source, expected = stored
    async with new_verifier(target, redis=redis.url) as second:
        sources = [replace(source, session_id=name, router_id=name) for name in "ab"]
        outputs = await asyncio.gather(*(Client(second.stub).generate(each, expected) for each in sources))
        counters = second.tiers.counters()
    assert outputs == [(expected, 3 * BLOCK)] * 2
    assert (counters["redis"]["read"], counters["memory"]["hits"], counters["engine"]["hits"]) == (3, 0, 3)


async def test_by_default_a_short_prompt_is_copied_to_the_folder_only_on_its_second_use(target, tmp_path):
    source, expected = target.request(max_tokens=1)
    cache = {"folder": str(tmp_path), "write": "selective", "memory_bytes": 2 << 20}  # holds one block of the three
    async with new_verifier(target, **cache) as first:
        assert await first.generate(source, expected) == (expected, 0)
        assert first.tiers.counters()["folder"]["written"] == 0
        assert await first.generate(replace(source, session_id="again"), expected) == (expected, 3 * BLOCK)
        await first.until_written("folder", 3)
    source, expected = target.request()
    async with new_verifier(target, **cache) as second:
        await until(lambda: second.has_stored(keys_of(second, source)), "the folder's scan")
        assert await second.generate(source, expected) == (expected, 3 * BLOCK)


async def test_a_drain_stores_the_committed_output_for_the_verifier_that_takes_over(target, redis):
    source, expected = target.request(1, extra=BLOCK - 3, max_tokens=14)  # a rejected draft falls in the second block
    expected_drafts = [*expected[:2], expected[2] ^ 1, *expected[3:]]
    cache = {"redis": redis.url, "write": "selective", "memory_bytes": 8 << 20}
    async with new_verifier(target, **cache) as first:
        committed, _ = await first.generate(source, expected_drafts, num_rounds=4)
        assert first.tiers.counters()["redis"]["written"] == 0
        await first.drain()
        await first.until_written("redis", 2)
    moved = replace(source, tokens=(*source.tokens, *committed), lease_epoch=2)
    async with new_verifier(target, **cache) as second:
        rest, _ = await second.generate(moved, expected[len(committed) :])
        assert second.tiers.counters()["redis"]["read"] == 2
    assert committed + rest == expected


async def test_pages_are_held_while_they_are_copied_and_a_load_needs_the_blocks_before_it(target):
    source, expected = target.request(max_tokens=1)
    async with new_verifier(target, memory_bytes=1) as verifier:
        await verifier.generate(source, expected)
    cache = target.engine.block_cache
    prefix, blocks = cache.new_prefix(source.cache_scope, source.tokens, ()), cache.layout.full_blocks(0, 3 * BLOCK)
    target.engine.update(BatchUpdate(closed=list(target.engine._entries.by_id)))
    target.engine.step()
    assert prefix.read(blocks, [index << 20 for index in range(3)]) == 3
    cache.start_copies()
    assert prefix.count_in_use(3 * BLOCK) == 3 * BLOCK
    cache.wait_for_copy()
    prefix.finish_read()
    assert (prefix.count_in_use(3 * BLOCK), prefix.count_resident(3 * BLOCK)) == (0, 3 * BLOCK)
    target.forget()
    prefix.begin_load(blocks[1:])
    assert prefix.write(2, [0, 1 << 20]) == 0
