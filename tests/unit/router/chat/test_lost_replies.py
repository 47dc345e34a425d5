"""A call that took effect, but whose reply was lost, is retried. The client gets the answer to the first call."""

import asyncio
from contextlib import asynccontextmanager, closing
from urllib.parse import urlsplit

import pytest
from paceline.common.types.errors import NotFound
from paceline.router.http.storage.redis import RedisStore
from paceline.router.http.storage.store import entry_name

from tests.support.redis_servers import redis_client, state_server
from tests.support.socket_servers import listening
from tests.unit.router.chat.test_stores import ADA, SPACE, open_conversations, turn


@asynccontextmanager
async def losing_replies(redis_url, operation):
    """Yield a relay's URL, and the calls whose replies it lost: the first of each distinct call of ``operation``."""
    socket_path, lost = urlsplit(redis_url).path, set()

    async def relay(from_client, to_client):
        from_redis, to_redis = await asyncio.open_unix_connection(socket_path)
        loses_reply = False

        async def forward_calls():
            nonlocal loses_reply
            with closing(to_redis):
                while data := await from_client.read(1 << 20):
                    if f"\r\n{operation}\r\n".encode() in data and data not in lost:
                        lost.add(data)
                        loses_reply = True
                    to_redis.write(data)

        async def forward_replies():
            with closing(to_client):
                while (data := await from_redis.read(1 << 20)) and not loses_reply:
                    to_client.write(data)

        await asyncio.gather(forward_calls(), forward_replies())

    async with listening(relay, lambda handler: asyncio.start_server(handler, "127.0.0.1", 0)) as server:
        yield f"redis://127.0.0.1:{server.sockets[0].getsockname()[1]}", lost


async def test_a_response_is_reported_as_deleted_once():
    async with (
        state_server() as redis,
        losing_replies(redis.url, "delete") as (url, lost),
        open_conversations(url) as conversations,
    ):
        await turn(conversations, "1", {"input": "One"})
        await conversations.delete(ADA, "resp_1")
        assert lost
        for operation in (conversations.get, conversations.delete):
            with pytest.raises(NotFound):
                await operation(ADA, "resp_1")


async def test_a_swap_is_reported_as_done():
    """Otherwise a request that takes over a dead router's idempotency key would conflict with itself."""
    async with (
        state_server() as redis,
        losing_replies(redis.url, "swap") as (url, lost),
        redis_client(url) as client,
    ):
        store, name = RedisStore(client, "paceline"), entry_name("key")
        assert await store.swap(SPACE, name, b"dead", b"dead") is None
        assert await store.swap(SPACE, name, b"dead", b"own") is None
        assert (await store.swap(SPACE, name, b"dead", b"other")).data == b"own"
        assert len(lost) == 3
