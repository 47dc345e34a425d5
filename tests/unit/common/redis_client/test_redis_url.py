"""Redis URLs are parsed like those of other tools, and no part of a password is ever shown."""

import json
import random
import traceback
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote

import pytest
from paceline.cache.prefixes.redis_store import RedisBlockStore
from paceline.common.config.base import StrictConfig
from paceline.common.config.loading import load
from paceline.common.config.router import RouterConfig
from paceline.common.redis_client.address import Address
from paceline.common.redis_client.url import parse_redis_url
from paceline.common.types.errors import InvalidRequest
from paceline.router.auditor import redacted_config

from tests.support.redis_servers import redis_client, redis_server
from tests.unit.cache.prefixes.store_kit import put
from tests.unit.common.redis_client.test_redis_discovery import fake_server

WORDS = ("zqx", "47913", "jvk")  # what passwords consist of, besides punctuation
PUNCTUATION = (*"/?#@:%&=+,;[]\\\"' \t\n{}$*é\N{ACCOUNT OF}\udc80\0", "://", "%2F", "%zz")
FORMS = (
    "redis://user:{}@host:6379/1",
    "rediss://:{}@host?ssl_cert_reqs=none",
    "redis://user:{}@[::1]",
    "unix://:{}@/run/socket",
    "unix:///run/socket?password={}",
    "redis://host?db=1&password={}",
    "rediss://host?ssl_password={}",
    "redis+sentinel://user:{}@one,two:26380/main/2",
    "rediss+sentinel://one,[::1]/main?sentinel_password={}",
)
MALFORMED_FORMS = (
    "user:{}@host",
    ":{}@host:6379",
    "redis:/:{}@host",
    "http://user:{}@host",
    " redis://:{}@host",
    "redis://user:{}@host:port",
    "redis://user:{}@[::1",
    "redis://:{}@host?colour=red",
    "redis://host:6379,password={}",
    "redis://host&password={}",
    "unix:///run/socket&password={}",
    "redis+sentinel://:{}@one",
)


def passwords(count: int) -> Iterator[str]:
    rng = random.Random(0)
    for _ in range(count):
        parts = [rng.choice(WORDS), *rng.choices(WORDS, k=rng.randrange(3))]
        parts += rng.choices(PUNCTUATION, k=rng.randrange(4))
        rng.shuffle(parts)
        yield "".join(parts)


def urls(count: int) -> Iterator[str]:
    return (form.format(password) for password in passwords(count) for form in (*FORMS, *MALFORMED_FORMS))


def assert_hidden(text: str, url: str) -> None:
    assert not any(word in text.lower() for word in WORDS), (url, text)


def test_no_error_or_address_shows_part_of_a_password() -> None:
    for url in urls(300):
        try:
            shown = str(Address.parse(url))
        except InvalidRequest as error:
            shown = "".join(traceback.format_exception(error, limit=0))
        assert_hidden(shown, url)


def test_every_password_works_if_it_is_percent_encoded() -> None:
    for password in passwords(100):
        for form in FORMS if "\udc80" not in password else ():
            parsed = parse_redis_url(form.format(quote(password, safe="")))
            assert any(password in server.options.values() for server in (parsed.server, *parsed.sentinels)), form


def redis_settings(schema: type[StrictConfig]) -> Iterator[list[str]]:
    for name, field in schema.model_fields.items():
        if isinstance(field.default, StrictConfig):
            yield from ([name, *inner] for inner in redis_settings(type(field.default)))
        elif "redis" in name and field.annotation is str:
            yield [name]


def test_the_audit_log_stores_no_password_of_any_redis_setting() -> None:
    settings = list(redis_settings(RouterConfig))
    assert ["registry", "redis"] in settings
    for url in urls(20):
        value = json.dumps(url.replace("\udc80", ""))
        config = load(RouterConfig, None, [f"{'.'.join(keys)}={value}" for keys in settings])
        assert_hidden(json.dumps(redacted_config(config)), url)


@pytest.mark.parametrize(
    "overrides",
    [
        ["{}"],
        ["registry={}"],
        ["registry.redis:{}"],
        ["affinity_redis=[{}]"],
        ["affinity_redis={}", "affinity_redis.x=1"],
    ],
)
def test_a_url_in_the_wrong_place_is_not_quoted(overrides: list[str]) -> None:
    for password in passwords(20):
        for form in FORMS:
            url = form.format(quote(password, safe="", errors="ignore"))
            with pytest.raises(InvalidRequest) as raised:
                load(RouterConfig, None, [override.format(url) for override in overrides])
            assert_hidden("".join(traceback.format_exception(raised.value, limit=0)), url)


@pytest.mark.e2e
async def test_a_rejected_password_is_not_logged_or_shown(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("DEBUG")
    echo = f"-ERR unknown command 'AUTH', with args beginning with: '{WORDS[0]}'\r\n".encode()
    async with (
        redis_server("--requirepass", "other") as server,
        fake_server(tmp_path / "s", echo, always=True) as without_auth,
    ):
        for base in (server.url, without_auth):
            for password in passwords(10):
                url = base.replace("://", f"://:{quote(password, safe='', errors='ignore')}@")
                async with redis_client(url) as client:
                    assert not await put(RedisBlockStore(client), b"k" * 32)
                    assert client.state().trouble
                    assert_hidden(f"{client.state()} {caplog.text}".replace(base.removeprefix("unix://"), ""), url)


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("redis://", "localhost:6379"),
        ("REDIS://me:p@ss@cache_1.example:1/2\n", "cache_1.example:1"),
        ("redis://[::1]:7?password=p@ss", "[::1]:7"),
        ("unix:///run/user@1000/socket?db=1", "/run/user@1000/socket"),
        ("redis+sentinel://one,[::1]:7/main/2", "one:26379,[::1]:7/main"),
    ],
)
def test_valid_urls(url: str, shown: str) -> None:
    assert str(Address.parse(url)) == shown


@pytest.mark.parametrize(
    "url",
    [
        "redis+sentinel://one",
        "redis+sentinel:///main",
        "redis+sentinel://one,/main",
        "redis+sentinel://one/main/first",
        "redis+sentinel://one/main?sentinel_colour=red",
        "redis://one,two",
        "unix://",
    ],
)
def test_invalid_urls(url: str) -> None:
    with pytest.raises(InvalidRequest):
        Address.parse(url)


def test_sentinels_have_their_own_credentials_and_share_tls_options_unless_told_otherwise() -> None:
    url = "rediss+sentinel://app:data@one/main/2?ssl_ca_certs=/ca&sentinel_username=watcher&sentinel_password=watch"
    parsed = parse_redis_url(url)
    assert parsed.server.options == {"username": "app", "password": "data", "db": 2, "ssl_ca_certs": "/ca"}
    (sentinel,) = parsed.sentinels
    own = {"host": "one", "port": 26379, "username": "watcher", "password": "watch"}
    assert (sentinel.options, sentinel.tls, parsed.server.tls) == (own | {"ssl_ca_certs": "/ca"}, True, True)
    assert parse_redis_url(f"{url}&sentinel_ssl_ca_certs=/other").sentinels[0].options["ssl_ca_certs"] == "/other"
    (plain,) = parse_redis_url(f"{url}&sentinel_ssl=false").sentinels
    assert (plain.options, plain.tls) == (own, False)
