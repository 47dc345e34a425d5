"""Discovery against old, locked, misconfigured and non-Redis servers."""

from __future__ import annotations

import asyncio
import datetime
import ipaddress
import re
import ssl
import time
from asyncio import Server, StreamReader, StreamWriter, open_unix_connection, start_server, start_unix_server
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
from paceline.cache.blocks import seal
from paceline.cache.redis_store import RedisIndex, RedisStore
from paceline.redis_client.address import Address, ServerRejectedError
from paceline.redis_client.client import RedisClient
from paceline.redis_client.discovery import check_version, discover, warnings
from paceline.types.errors import InvalidRequest

from tests.redis_servers import reaching, serving
from tests.waiting import bounded, longer_and_longer

KEY = b"k" * 32
RECORD_PREFIX = seal(KEY, [bytes(2_000_000)])
Serve = Callable[[StreamReader, StreamWriter], Awaitable[None]]
GOOD = {"redis_version": "7.2.4", "maxmemory": "1000000", "maxmemory_policy": "allkeys-lfu"}


@pytest.mark.parametrize(
    "url", ["", "http://there", "redis://there:port", "redis://there:99999", "redis://there?colour=red", "rediss:there"]
)
async def test_a_wrong_url_is_logged_and_leaves_misses(url: str, caplog: pytest.LogCaptureFixture) -> None:
    shards = RedisClient(url)
    assert not await shards.start()
    assert "expected redis://USER:PASSWORD@HOST:PORT" in caplog.text
    assert await RedisStore(shards).fetch([KEY]) == [None]
    assert not await RedisStore(shards).keep(KEY, RECORD_PREFIX, None)
    await shards.close()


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
        ({"maxmemory_policy": "noeviction"}, {}, "set it to allkeys-lfu"),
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
    async with reaching(f"unix://{tmp_path}/nothing") as shards:
        assert "continuing without Redis" in caplog.text
        assert await RedisIndex(shards).find([KEY]) == [None]


@pytest.mark.e2e
async def test_a_server_with_a_password_says_so(caplog: pytest.LogCaptureFixture) -> None:
    async with serving("--requirepass", "secret") as server:
        async with reaching(server.url) as shards:
            assert "expected user and password in its URL" in caplog.text
            assert not await RedisStore(shards).keep(KEY, RECORD_PREFIX, None)
        async with reaching(server.url.replace("://", "://:wrong@")) as shards:
            assert "expected user and password in its URL, got 'invalid username" in caplog.text
        async with reaching(server.url.replace("://", "://:secret@")) as shards:
            assert await RedisStore(shards).keep(KEY, RECORD_PREFIX, None)


@pytest.mark.e2e
async def test_a_user_needs_no_more_rights_than_for_keys_of_ours(caplog: pytest.LogCaptureFixture) -> None:
    rights = ["on", ">pass", "~pl*", "+get", "+set", "+exists", "+unlink"]
    async with (
        serving("--user", "cacher", *rights) as server,
        reaching(server.url.replace("://", "://cacher:pass@")) as shards,
    ):
        assert "cannot read the server's configuration" in caplog.text
        assert await RedisStore(shards).keep(KEY, RECORD_PREFIX, None)
        assert await RedisStore(shards).match_prefix([KEY]) == 1


@pytest.mark.e2e
async def test_values_go_over_tls(tmp_path: Path) -> None:
    certificate = self_signed(tmp_path)
    async with serving() as server, tls_before(server.url, certificate) as port:
        url = f"rediss://127.0.0.1:{port}?ssl_ca_certs={certificate}"
        async with reaching(url) as shards:
            store = RedisStore(shards)
            assert await store.keep(KEY, RECORD_PREFIX, None)
            assert await store.match_prefix([KEY]) == 1
            assert await store.fetch([KEY, b"?" * 32]) == [b"".join(RECORD_PREFIX), None]
        async with reaching(f"rediss://127.0.0.1:{port}") as strangers:
            assert not await RedisStore(strangers).keep(KEY, RECORD_PREFIX, None)


@pytest.mark.parametrize(
    "answer",
    [
        b"HTTP/1.1 400 Bad Request\r\n",
        b"$x\r\n",
        b"$99999999999\r\n",
        b"+OK\r\n+OK\r\n",
        b"*1\r\n" * 5000,
        b"$3\r\nabcde",
    ],
)
async def test_something_else_than_redis_is_a_miss(answer: bytes, tmp_path: Path) -> None:
    async with answering(tmp_path / "s", answer) as url, reaching(url) as shards:
        assert await bounded(RedisStore(shards).fetch([KEY])) == [None]
        assert shards.counts.failed == 1


async def test_a_peer_that_is_not_redis_is_a_miss(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with answering(tmp_path / "s", b"HTTP/1.1 400 Bad Request\r\n", always=True) as url, reaching(url) as shards:
        assert await bounded(RedisStore(shards).fetch([KEY])) == [None]
        assert "continuing without Redis" in caplog.text


async def test_the_rest_of_a_late_reply_is_discarded(tmp_path: Path) -> None:
    """A connection on which half an answer came is closed: whoever asks next would get the other half."""
    async with answering(tmp_path / "s", b"$6\r\nabc") as url, reaching(url, budget_s=0.1) as shards:
        assert await bounded(RedisStore(shards).fetch([KEY])) == [None]
        assert shards.counts.failed == 1
        assert not any(shard._idle for shard in shards._shards.values())


async def test_a_silent_server_does_not_block_discovery(tmp_path: Path) -> None:
    async with answering(tmp_path / "a", b"", always=True) as silent, answering(tmp_path / "b", b"") as other:
        addresses = [Address.parse(silent), Address.parse(other)]
        for seconds in longer_and_longer():
            with suppress(OSError):
                view = await asyncio.to_thread(discover, addresses, time.monotonic() + seconds)
                assert view.server == addresses[1]
                return
    pytest.fail("nobody was asked")


@asynccontextmanager
async def answering(path: Path, answer: bytes, *, always: bool = False) -> AsyncIterator[str]:
    """The URL of something that says OK to everything but GET, and to that, or always, something else."""

    async def serve(reader: StreamReader, writer: StreamWriter) -> None:
        while data := await reader.read(1 << 20):
            for verb in re.findall(rb"\*\d+\r\n\$\d+\r\n(\w+)", data):
                writer.write(answer if always or verb == b"GET" else b"+OK\r\n")

    async with listening(serve, lambda each: start_unix_server(each, path)):
        yield f"unix://{path}"


@asynccontextmanager
async def tls_before(url: str, certificate: Path) -> AsyncIterator[int]:
    """The port of a TLS server that passes on what it gets to the socket of a URL."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate)

    async def copy(reader: StreamReader, writer: StreamWriter) -> None:
        while data := await reader.read(1 << 18):
            writer.write(data)
            await writer.drain()
        writer.close()

    async def serve(reader: StreamReader, writer: StreamWriter) -> None:
        there, back = await open_unix_connection(url.removeprefix("unix://"))
        await asyncio.gather(copy(there, writer), copy(reader, back))

    async with listening(serve, lambda each: start_server(each, "127.0.0.1", 0, ssl=context)) as server:
        yield server.sockets[0].getsockname()[1]


@asynccontextmanager
async def listening(serve: Serve, start: Callable[[Serve], Awaitable[Server]]) -> AsyncIterator[Server]:
    """A server whose connections are at an end when it is."""
    served = []

    async def one(reader: StreamReader, writer: StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        served.append(task)
        with suppress(OSError):
            await serve(reader, writer)
        writer.close()
        with suppress(OSError):
            await writer.wait_closed()

    async with await start(one) as server:
        yield server
        await bounded(asyncio.gather(*served))


def self_signed(folder: Path) -> Path:
    """A file with a key and a certificate for 127.0.0.1."""
    x509 = pytest.importorskip("cryptography.x509")
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "test")])
    now = datetime.datetime.now(datetime.UTC)
    address = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))])
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(days=1))
        .not_valid_after(now + datetime.timedelta(days=1))
        .add_extension(address, critical=False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .sign(key, hashes.SHA256())
    )
    private = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    path = folder / "server.pem"
    path.write_bytes(private + certificate.public_bytes(serialization.Encoding.PEM))
    return path
