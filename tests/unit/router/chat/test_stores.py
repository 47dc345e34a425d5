"""Both stores follow the same rules, and share the parts of conversations."""

import asyncio
import base64
import random
from contextlib import asynccontextmanager

import pytest
from paceline.common.config.router import RouterConfig
from paceline.common.types.errors import NotFound, Unavailable
from paceline.router.http.responses.conversations import Conversations, Recalled
from paceline.router.http.storage.memory import MemoryStore
from paceline.router.http.storage.packing import Packed, unpack
from paceline.router.http.storage.redis import RedisStore
from paceline.router.http.storage.store import ALL_LINKS, Space, entry_name
from paceline.router.request_warnings import Warnings
from paceline.router.tenants.auth import Caller
from redis.asyncio import Redis

from bench.lib.ports import free_endpoints
from tests.support.redis_deployments import cluster
from tests.support.redis_servers import redis_client, state_server
from tests.support.waiting import until

MIB = 1 << 20
ADA = Caller("ada", key_id="a")
SPACE = Space("responses", "ada", 64 * MIB, 600)
BOTH = pytest.mark.parametrize("kind", ["memory", "redis"])


def noise(seed, num_chars):
    """Text that compresses no better than an image's base64."""
    return base64.b64encode(random.Random(seed).randbytes(num_chars * 3 // 4)).decode()


@asynccontextmanager
async def open_store(kind, capacity=64 * MIB):
    """Yield a store, and a function that returns whether it holds nothing."""
    if kind == "memory":
        store = MemoryStore(capacity, "the memory is full")

        async def is_empty():
            return store.num_bytes == 0

        yield store, is_empty
        return
    async with (
        state_server(max_bytes=capacity) as server,
        redis_client(server.url) as client,
        Redis.from_url(server.url) as raw,
    ):

        async def is_empty():
            return not await raw.dbsize()

        yield RedisStore(client, "paceline"), is_empty


@asynccontextmanager
async def open_conversations(url="", **settings):
    conversations = Conversations(RouterConfig(state_redis=url, response_store=settings))
    try:
        yield conversations
    finally:
        await conversations.close()


async def put(store, name, items, space=SPACE):
    packed = Packed(entry_name(name), {"items": items}, ["items"], "")
    assert await store.write(space, packed.name, packed.encode(packed.keys), ())


async def get(store, name, space=SPACE):
    nodes = await store.read(space, [entry_name(name)], ALL_LINKS)
    return unpack(entry_name(name), nodes)["items"] if nodes else None


async def turn(conversations, name, body, answer="Noon.", caller=ADA):
    """Store a response as the endpoint does, and return it."""
    recalled = await conversations.recall(caller, body)
    assert await conversations.admit(caller, recalled)
    content = [{"type": "output_text", "text": answer, "annotations": [], "logprobs": []}]
    output = [{"type": "message", "role": "assistant", "content": content, "id": f"msg_{name}_0"}]
    echoed = {"tools": [], "text": {}, "metadata": {}} | {key: body[key] for key in body.keys() - {"input"}}
    response = echoed | {"id": f"resp_{name}", "output": output, "paceline": {"a": noise(name, 300)}}
    assert await conversations.keep(caller, recalled, response, Warnings())
    return response


async def check_random_conversations(stores):
    """Branch, edit and delete at random, from several routers at once."""
    expected = {}

    async def work(store, seed):
        rng = random.Random(seed)
        own = []
        for number in range(40):
            items = list(expected[rng.choice(list(expected))]) if expected else []
            for _ in range(rng.randrange(8)):
                text = noise(rng.randrange(12), rng.choice([4, 600]))
                items.insert(rng.randrange(len(items) + 1), {"role": "user", "content": [{"text": text}]})
            await put(store, name := f"{seed}-{number}", items)
            expected[name] = items
            own.append(name)
            if rng.random() < 0.4:
                del expected[name := own.pop(rng.randrange(len(own)))]
                for _ in range(2):
                    await store.delete(SPACE, entry_name(name))
                assert await get(store, name) is None

    await asyncio.gather(*(work(store, seed) for seed, store in enumerate(stores)))
    for name, items in expected.items():
        assert await get(stores[0], name) == items
        await stores[-1].delete(SPACE, entry_name(name))


@BOTH
async def test_entries_that_share_parts_stay_whole_and_leave_nothing_behind(kind):
    async with open_store(kind) as (store, is_empty):
        await check_random_conversations([store] * 3)
        assert await is_empty()


async def test_a_cluster_keeps_a_tenant_on_one_shard():
    async with cluster(free_endpoints(6), "--maxmemory-policy", "noeviction") as nodes:
        async with redis_client(f"redis://{nodes[0].host}:{nodes[0].port}") as client:
            store = RedisStore(client, "paceline")
            await check_random_conversations([store] * 2)
            for tenant in map(str, range(12)):
                await put(store, "a", [{"b": tenant}], SPACE._replace(tenant=tenant))
                assert await get(store, "a", SPACE._replace(tenant=tenant)) == [{"b": tenant}]
        assert all(node.send("DBSIZE") for node in nodes[:3])


@BOTH
async def test_the_longest_list_and_odd_values_come_back(kind):
    items = [{"n": number, "t": noise(number, 400)} for number in range(4096)]
    items += [{"same": 1}] * 100 + [{"": [None, [], {"0": "\ud800" * 500}]}]
    async with open_store(kind) as (store, _):
        await put(store, "long", items)
        assert await get(store, "long") == items


@BOTH
async def test_a_write_that_lacks_a_removed_node_changes_nothing(kind):
    async with open_store(kind) as (store, is_empty):
        await put(store, "first", [{"a": 1}])
        packed = Packed(entry_name("second"), {"items": [{"a": 1}, {"b": 2}]}, ["items"], "")
        new = await store.missing(SPACE, packed.keys)
        assert len(new) == len(packed.keys) - 1
        await store.delete(SPACE, entry_name("first"))
        assert not await store.write(SPACE, packed.name, packed.encode(new), ())
        assert await is_empty()


@BOTH
async def test_a_tenant_at_its_limit_displaces_only_what_it_used_least_recently(kind):
    large, small = (SPACE._replace(tenant=name, max_bytes=100_000) for name in ("large", "small"))
    async with open_store(kind) as (store, _):
        await put(store, "0", [{"a": 1}], small)
        for number in range(100):
            await put(store, str(number), [{"a": noise(number, 4000)}], large)
            await get(store, "0", large)
        kept = [number for number in range(100) if await get(store, str(number), large)]
        assert (kept, 15 <= len(kept) <= 33) == ([0, *range(101 - len(kept), 100)], True)
        assert await get(store, "0", small) == [{"a": 1}]


@BOTH
async def test_large_tenants_leave_room_for_a_new_one(kind):
    async with open_store(kind, 16 * MIB) as (store, _):
        await put(store, "early", [{"a": 1}])
        for number in range(150):
            space = SPACE._replace(tenant=str(number % 3))
            await store.renew(space, (), needs_room=True)
            await put(store, str(number), [{"a": noise(number, 200_000)}], space)
        await store.renew(SPACE._replace(tenant="new"), (), needs_room=True)
        assert await get(store, "early") == [{"a": 1}]


async def test_many_tenants_cannot_fill_the_server_against_budgets():
    async with state_server(max_bytes=8 * MIB) as server, redis_client(server.url) as client:
        store = RedisStore(client, "paceline")

        async def fill():
            for number in range(1000):
                await put(store, "a", [{"a": noise(number, 40_000)}], SPACE._replace(tenant=str(number)))

        with pytest.raises(Unavailable, match="is full"):
            await fill()
        with pytest.raises(Unavailable, match="is full"):
            await store.swap(SPACE, entry_name("key"), b"a", b"a")
        await client.execute_or_raise([("SET", f"budget-{number}", "1") for number in range(2000)])
        assert await get(store, "a", SPACE._replace(tenant="0"))


@BOTH
async def test_only_the_holder_of_an_entry_replaces_it(kind):
    async with open_store(kind) as (store, is_empty):
        name = entry_name("key")
        assert await store.swap(SPACE, name, b"a", b"a") is None
        assert (await store.swap(SPACE, name, b"b", b"b")).data == b"a"
        assert (await store.swap(SPACE, name, b"b", b"")).data == b"a"
        assert [await store.swap(SPACE, name, b"a", b"done") for _ in range(2)] == [None, None]
        assert await store.swap(SPACE, name, b"done", b"") is None
        assert await is_empty()


async def test_an_entry_expires_after_its_last_use():
    now = 0
    store = MemoryStore(MIB, "full", clock=lambda: now)
    await put(store, "used", [{"a": 1}])
    await put(store, "unused", [{"a": 1}, {"b": 2}])
    now = 599
    await get(store, "used")
    now = 601
    assert (await store.sweep(SPACE), await get(store, "unused"), await get(store, "used")) == (598, None, [{"a": 1}])
    now = 2000
    assert (await get(store, "used"), await store.sweep(SPACE), store.num_bytes) == (None, None, 0)


@BOTH
async def test_earlier_turns_live_as_long_as_a_later_one_and_then_all_text_leaves(kind):
    async with (
        state_server() as server,
        Redis.from_url(server.url) as raw,
        open_conversations(server.url * (kind == "redis"), ttl_s=2) as conversations,
    ):
        first = await turn(conversations, "1", {"input": "One"})
        await turn(conversations, "2", {"input": "Two", "previous_response_id": "resp_1"})
        await turn(conversations, "branch", {"input": "Other", "previous_response_id": "resp_1"})
        store, space = conversations.storage.texts, conversations.storage.responses_of("ada")

        async def only_the_branch_has_left():
            await conversations.get(ADA, "resp_2")
            return await store.missing(space, [entry_name("a", "resp_branch")])

        async def is_empty():
            return not (await raw.dbsize() if kind == "redis" else store.num_bytes)

        await until(only_the_branch_has_left)
        assert await conversations.get(ADA, "resp_1") == first
        await until(is_empty)
        with pytest.raises(NotFound, match="expired"):
            await conversations.get(ADA, "resp_2")


@pytest.mark.parametrize("style", ["follows up", "resends", "resends with a clock", "answers at length"])
async def test_300_turns_of_3_kb_take_at_most_2_mb(style):
    tools = [{"type": "function", "name": f"t{number}", "description": noise(-number, 300)} for number in range(30)]
    settings = {"instructions": noise("instructions", 8000), "tools": tools}
    history = [{"role": "user", "content": [{"type": "input_image", "image_url": noise("image", 100_000)}]}]
    async with state_server() as server, Redis.from_url(server.url) as raw:
        async with open_conversations(server.url) as conversations:
            short = await turn(conversations, "short", {"input": "Hi"})
            before = (await raw.info("memory"))["used_memory"]
            previous = None
            for number in range(300):
                question, answer = noise(number, 3072), "Noted."
                if style == "answers at length":
                    question, answer = answer, question
                history.append({"role": "user", "content": question})
                if style == "follows up":
                    body = {"input": history[-1:] if previous else history, "previous_response_id": previous}
                else:
                    clock = [{"role": "system", "content": f"It is {number}."}] * (style == "resends with a clock")
                    body = {"input": clock + history}
                previous = (await turn(conversations, f"{number:032x}", settings | body, answer))["id"]
                history.append({"role": "assistant", "content": answer})
            recalled = await conversations.recall(ADA, {"previous_response_id": previous})
            assert len(recalled.history) == 601 + (style == "resends with a clock")
            assert await conversations.get(ADA, "resp_short") == short
        used = (await raw.info("memory"))["used_memory"] - before
    assert used <= 2_000_000


async def test_a_follow_up_takes_two_calls_however_long_the_conversation_is():
    async with (
        state_server() as server,
        Redis.from_url(server.url) as raw,
        open_conversations(server.url) as conversations,
    ):
        previous = None
        for number in range(30):
            body = {"input": "Go on.", "previous_response_id": previous}
            previous = (await turn(conversations, str(number), body))["id"]
        await raw.config_resetstat()
        await conversations.admit(ADA, await conversations.recall(ADA, {"previous_response_id": previous}))
        assert (await raw.info("commandstats"))["cmdstat_eval"]["calls"] == 2


async def test_a_conversation_that_is_deleted_during_a_follow_up_is_stored_with_it():
    async with open_conversations() as conversations:
        await turn(conversations, "1", {"input": noise(0, 50_000)})
        recalled = await conversations.recall(ADA, {"input": "Two", "previous_response_id": "resp_1"})
        await conversations.delete(ADA, "resp_1")
        response = {"id": "resp_2", "output": [], "tools": [], "text": {}, "metadata": {}}
        assert await conversations.keep(ADA, recalled, response, Warnings())
        later = await conversations.recall(ADA, {"previous_response_id": "resp_2"})
        assert Recalled({}, later.history).items == recalled.items
