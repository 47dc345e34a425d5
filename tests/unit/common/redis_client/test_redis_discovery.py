"""Discovery against old, locked, misconfigured and non-Redis servers."""

import asyncio
import random
import re
import ssl
from asyncio import StreamReader, StreamWriter, open_unix_connection, start_server, start_unix_server
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from paceline.cache.prefixes.record import Record
from paceline.cache.prefixes.redis_store import RedisBlockStore, RedisIndex
from paceline.common.redis_client.address import Address, ServerRejectedError
from paceline.common.redis_client.client import RedisClient
from paceline.common.redis_client.discovery import check_version, discover, warnings
from paceline.common.types.errors import InvalidRequest

from tests.support.redis_servers import redis_client, redis_server
from tests.support.socket_servers import listening, self_signed
from tests.support.waiting import bounded
from tests.unit.cache.prefixes.store_kit import fetch, put

KEY = b"k" * 32
PAYLOAD = random.Random(0).randbytes(2_000_000)
GOOD = {"redis_version": "7.2.4", "maxmemory": "1000000", "maxmemory_policy": "allkeys-lfu"}


@pytest.mark.parametrize(
    "url", ["", "http://there", "redis://there:port", "redis://there:99999", "redis://there?colour=red", "rediss:there"]
)
async def test_a_wrong_url_is_logged_and_leaves_misses(url: str, caplog: pytest.LogCaptureFixture) -> None:
    client = RedisClient(url)
    assert not await client.start()
    assert "expected redis://USER:PASSWORD@HOST:PORT" in caplog.text
    assert await fetch(RedisBlockStore(client), [KEY]) == [None]
    assert not await put(RedisBlockStore(client), KEY, PAYLOAD)
    await client.close()


def test_a_password_is_never_shown() -> None:
    address = Address.parse("redis://me:secret@there:1/2")
    assert str(address) == "there:1"
    assert str(address.peer("", 7)) == "there:7"
    with pytest.raises(InvalidRequest) as expected:
        Address.parse("redis://me:secret@there:port")
    assert "secret" not in str(expected.value)


def test_versions_that_are_too_old_are_refused() -> None:
    with pytest.raises(ServerRejectedError, match=r"expected Redis 6\.2 or later, or Valkey, got 6\.0\.16"):
        check_version({"redis_version": "6.0.16"})
    for version in ("6.2.0", "7.0.15", "8.2.3", "10.0"):
        check_version({"redis_version": version})
    check_version({})


@pytest.mark.parametrize(
    ("change", "settings", "expected"),
    [
        ({}, {}, ""),
        ({"maxmemory": "0"}, {}, "set maxmemory"),
        ({"maxmemory_policy": "noeviction"}, {}, "set it to allkeys-lru"),
        ({}, {"lazyfree-lazy-eviction": "no"}, "set lazyfree-lazy-eviction to yes"),
        (
            {"connected_slaves": "1"},
            {"client-output-buffer-limit": "normal 0 0 0 slave 268435456 67108864 60"},
            "256 MiB",
        ),
        ({"connected_slaves": "1"}, {"client-output-buffer-limit": "normal 0 0 0 slave 0 0 0"}, ""),
        ({"cluster_enabled": "1"}, {"cluster-require-full-coverage": "yes"}, "set cluster-require-full-coverage to no"),
    ],
)
def test_a_bad_setting_is_logged_once(change: dict[str, str], settings: dict[str, str], expected: str) -> None:
    messages = list(warnings(GOOD | change, settings, private=True))
    assert len(messages) == bool(expected)
    assert expected in "".join(messages)


def test_a_server_without_a_password_is_logged() -> None:
    assert "set a password" in "".join(warnings(GOOD, {}, private=False))
    assert not Address.parse("redis://10.0.0.1").private
    assert Address.parse("redis://:secret@10.0.0.1").private
    assert Address.parse("unix:///socket").private


@pytest.mark.e2e
async def test_a_missing_server_is_logged_and_a_miss(caplog: pytest.LogCaptureFixture, tmp_path: Path) -> None:
    async with redis_client(f"unix://{tmp_path}/nothing") as client:
        assert "continuing without Redis" in caplog.text
        assert await RedisIndex(client).find([KEY]) == [None]


@pytest.mark.e2e
async def test_authentication_failures_are_logged(caplog: pytest.LogCaptureFixture) -> None:
    async with redis_server("--requirepass", "secret") as server:
        async with redis_client(server.url) as client:
            assert "expected user and password in its URL" in caplog.text
            assert not await put(RedisBlockStore(client), KEY, PAYLOAD)
        async with redis_client(server.url.replace("://", "://:wrong@")) as client:
            assert "expected user and password in its URL, got 'invalid username" in caplog.text
        async with redis_client(server.url.replace("://", "://:secret@")) as client:
            assert await put(RedisBlockStore(client), KEY, PAYLOAD)


@pytest.mark.e2e
async def test_a_user_needs_permissions_only_for_our_keys(caplog: pytest.LogCaptureFixture) -> None:
    rights = ["on", ">pass", "~pl*", "+get", "+set", "+exists", "+unlink"]
    async with (
        redis_server("--user", "cacher", *rights) as server,
        redis_client(server.url.replace("://", "://cacher:pass@")) as client,
    ):
        assert "cannot read the server's configuration" in caplog.text
        assert await put(RedisBlockStore(client), KEY, PAYLOAD)
        assert sum(await RedisBlockStore(client).contains([KEY])) == 1


@pytest.mark.e2e
async def test_values_go_over_tls(tmp_path: Path) -> None:
    certificate = self_signed(tmp_path)
    async with redis_server() as server, tls_proxy(server.url, certificate) as port:
        url = f"rediss://127.0.0.1:{port}?ssl_ca_certs={certificate}"
        async with redis_client(url) as client:
            store = RedisBlockStore(client)
            short, missing = b"s" * 32, b"?" * 32
            assert await store.put([Record.of(KEY, PAYLOAD), Record.of(short, b"state")]) == [True, True]
            assert sum(await store.contains([KEY])) == 1
            assert await fetch(store, [KEY, missing, KEY], len(PAYLOAD)) == [PAYLOAD, None, PAYLOAD]
            of_other_length, intact = Record(KEY, len(b"state")), Record(short, len(b"state"))
            assert await store.fetch([of_other_length, intact]) == [True, True]
            assert (any(of_other_length.data), intact.payload) == (False, b"state")
        async with redis_client(f"rediss://127.0.0.1:{port}") as untrusting:
            assert not await put(RedisBlockStore(untrusting), KEY, PAYLOAD)


@pytest.mark.parametrize(
    "reply",
    [
        b"HTTP/1.1 400 Bad Request\r\n",
        b"$x\r\n",
        b"$99999999999\r\n",
        b"+OK\r\n+OK\r\n",
        b"*1\r\n" * 5000,
        b"$3\r\nabcde",
    ],
)
async def test_a_malformed_reply_is_a_miss(reply: bytes, tmp_path: Path) -> None:
    async with fake_server(tmp_path / "s", reply) as url, redis_client(url) as client:
        assert await bounded(fetch(RedisBlockStore(client), [KEY])) == [None]
        assert client.counts.failed == 1


async def test_a_peer_that_is_not_redis_is_a_miss(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with (
        fake_server(tmp_path / "s", b"HTTP/1.1 400 Bad Request\r\n", always=True) as url,
        redis_client(url) as client,
    ):
        assert await bounded(fetch(RedisBlockStore(client), [KEY])) == [None]
        assert "continuing without Redis" in caplog.text


async def test_the_rest_of_a_late_reply_is_discarded(tmp_path: Path) -> None:
    """A connection with a partial reply is closed, or the next command would read the rest."""
    async with fake_server(tmp_path / "s", b"$6\r\nabc") as url, redis_client(url, budget_s=0.1) as client:
        assert await bounded(fetch(RedisBlockStore(client), [KEY])) == [None]
        assert client.counts.failed == 1
        assert not any(shard._idle for shard in client._shards.values())


async def test_discovery_of_a_silent_server_times_out(tmp_path: Path) -> None:
    async with fake_server(tmp_path / "s", b"", always=True) as url:
        with pytest.raises(TimeoutError):
            await bounded(discover(Address.parse(url), 0.05))


@asynccontextmanager
async def fake_server(path: Path, reply: bytes, *, always: bool = False) -> AsyncIterator[str]:
    """Yield the URL of a server that sends ``reply`` to GET, or to everything if ``always``, and otherwise OK."""

    async def serve(reader: StreamReader, writer: StreamWriter) -> None:
        while data := await reader.read(1 << 20):
            for verb in re.findall(rb"\*\d+\r\n\$\d+\r\n(\w+)", data):
                writer.write(reply if always or verb == b"GET" else b"+OK\r\n")

    async with listening(serve, lambda handler: start_unix_server(handler, path)):
        yield f"unix://{path}"


@asynccontextmanager
async def tls_proxy(url: str, certificate: Path) -> AsyncIterator[int]:
    """Yield the port of a TLS proxy for the Unix socket in ``url``."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate)

    async def copy(reader: StreamReader, writer: StreamWriter) -> None:
        while data := await reader.read(1 << 18):
            writer.write(data)
            await writer.drain()
        writer.close()

    async def serve(reader: StreamReader, writer: StreamWriter) -> None:
        upstream_reader, upstream_writer = await open_unix_connection(url.removeprefix("unix://"))
        await asyncio.gather(copy(upstream_reader, writer), copy(reader, upstream_writer))

    async with listening(serve, lambda handler: start_server(handler, "127.0.0.1", 0, ssl=context)) as server:
        yield server.sockets[0].getsockname()[1]
