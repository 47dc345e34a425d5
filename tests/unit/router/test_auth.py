"""API keys, the keys file and the Host header check."""

import asyncio
import hashlib
import logging
import os
from pathlib import Path

import pytest
from paceline.common.config.router import RouterConfig
from paceline.common.runtime.machine.ports import is_loopback
from paceline.common.types.errors import InvalidRequest, Unauthenticated
from paceline.common.types.requests import Quota
from paceline.router.tenants.auth import ANONYMOUS, OPEN, AllowedHosts, Caller, load_keys

from tests.support.waiting import until

SECRET = "pk-live-12345678"
DIGEST = hashlib.sha256(SECRET.encode()).hexdigest()


def caller_of(key, tenant, **fields):
    return Caller(tenant, key_id=hashlib.sha256(key.encode()).hexdigest(), **fields)


def config_of(folder: Path, text: str) -> RouterConfig:
    path = folder / "keys.yaml"
    path.write_text(text, encoding="utf-8")
    return RouterConfig(api_keys_file=str(path))


@pytest.mark.parametrize("entry", [SECRET, f"sha256:{DIGEST}"])
def test_a_key_has_its_tenant(tmp_path: Path, entry: str) -> None:
    keys = load_keys(config_of(tmp_path, f'"{entry}": acme\nother-key-1: initech\n'))
    with pytest.raises(Unauthenticated, match="required"):
        keys.authenticate({})
    assert keys.caller(SECRET) == caller_of(SECRET, "acme")
    assert keys.caller("other-key-1") == caller_of("other-key-1", "initech")
    for unknown_key in ("", "nobody", DIGEST, f"sha256:{DIGEST}", SECRET + " ", "\ud800"):
        with pytest.raises(Unauthenticated) as caught:
            keys.caller(unknown_key)
        assert not unknown_key or unknown_key not in str(caught.value)


def test_without_a_file_everyone_is_the_default_tenant() -> None:
    keys = load_keys(RouterConfig())
    assert keys is OPEN
    assert (keys.authenticate({}), keys.caller(""), keys.caller("x")) == (ANONYMOUS, ANONYMOUS, ANONYMOUS)


@pytest.mark.parametrize("field", ["grpc_host", "http_host"])
@pytest.mark.parametrize("host", ["0.0.0.0", "::", "192.0.2.1", "router.example"])
def test_keys_are_required_beyond_loopback(field: str, host: str) -> None:
    with pytest.raises(InvalidRequest, match=f"{field} is not on loopback"):
        load_keys(RouterConfig.model_validate({field: host}))


def test_loopback() -> None:
    assert all(is_loopback(host) for host in ("127.0.0.1", "127.9.9.9", "::1", "localhost"))
    assert not any(is_loopback(host) for host in ("", "0.0.0.0", "10.0.0.1", "localhost.example"))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "contains no mapping of key to tenant"),
        ("{}", "contains no mapping of key to tenant"),
        (f"- {SECRET}", "no mapping of key to tenant"),
        (f"{SECRET}: [a", "is not valid YAML"),
        (f"{SECRET}: a\n{SECRET}: b", "is not valid YAML.*line 1 is repeated on line 2"),
        (f"{SECRET}:\n  tenant: a\n  tenant: b", "line 2 is repeated on line 3"),
        (f"a: *{SECRET}", "line 1, column 4"),
        (f"north: {SECRET}", "expected KEY: TENANT"),
        (f"keys:\n  {SECRET}: a", "entry 1: expected a tenant"),
        (f"{SECRET}: a\n'sha256:{DIGEST}': b", "entry 2: expected each key once"),
        ("short: a", "entry 1: expected a key of 8 to 512"),
        ("[" * 5000, "valid YAML"),
        (f"'{SECRET} x': a", "entry 1: expected a key of 8 to 512"),
        ("'sha256:zz': a", "entry 1: expected a key of 8 to 512"),
        (f"{SECRET}: a b", "entry 1: expected a tenant"),
        (f"{SECRET}: ", "entry 1: expected a tenant"),
        (f"{SECRET}: {{}}", "entry 1: expected a tenant"),
        (f"{SECRET}: {{tenant: a, admin: maybe}}", "entry 1: expected admin to be true or false"),
        (f"{SECRET}: {{tenant: a, root: true}}", "entry 1: expected a tenant"),
        (f"{SECRET}: {{tenant: a, weight: 0}}", "entry 1: expected weight to be 1 or more"),
        (f"{SECRET}: {{tenant: a, max_sessions: many}}", "entry 1: expected max_sessions to be a whole number"),
        (
            f"{SECRET}: {{tenant: a, weight: 2}}\nanother-key: a",
            "entry 2: expected the weight.*that its tenant has on line 1",
        ),
        (f"# keys\nnorthwind: {SECRET}", r"TENANT: KEY.*keys\.yaml, line 2"),
        ("Northwind-Traders: test-key-0001", "TENANT: KEY"),
        (f"customer_42: {DIGEST}", "TENANT: KEY"),
        ("northwind: 550e8400-e29b-41d4-a716-446655440000", "TENANT: KEY"),
        ("northwind: xK3fQ9zLm2Vb", "TENANT: KEY"),
        ("${NO_SUCH_VARIABLE}: north", "a variable that is set.*line 1"),
        ("pk-${NO_SUCH_VARIABLE}: north", "a variable that is set"),
        ("${NORTH_KEY:-none}: north", "a placeholder"),
        ("$NORTH_KEY: north", "a placeholder"),
        ("'{{ north_key }}': north", "a placeholder"),
    ],
)
def test_an_invalid_file_is_reported_without_its_secrets(tmp_path: Path, text: str, message: str) -> None:
    with pytest.raises(InvalidRequest, match=message) as caught:
        load_keys(config_of(tmp_path, text))
    assert SECRET not in str(caught.value)
    assert DIGEST not in str(caught.value)


def test_a_missing_file_is_reported() -> None:
    with pytest.raises(InvalidRequest, match="api_keys_file: expected a readable file"):
        load_keys(RouterConfig(api_keys_file="/nowhere/keys.yaml"))


@pytest.mark.parametrize("key", ["12345678", "2024-13-45", "0b______", "1_000_000_000.5e99", "12:30:45.5"])
def test_a_key_is_always_parsed_as_a_string(tmp_path: Path, key: str) -> None:
    assert load_keys(config_of(tmp_path, f"{key}: 7")).caller(key) == caller_of(key, "7")


def test_a_variable_is_expanded_and_is_not_itself_a_key(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NORTH_KEY", SECRET)
    config = config_of(tmp_path, "${NORTH_KEY}: north")
    assert load_keys(config).caller(SECRET) == caller_of(SECRET, "north")
    with pytest.raises(Unauthenticated):
        load_keys(config).caller("${NORTH_KEY}")
    for value in ("", "${NORTH_KEY}"):
        monkeypatch.setenv("NORTH_KEY", value)
        with pytest.raises(InvalidRequest, match="line 1"):
            load_keys(config)


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("example-plain", "customer-0001"),
        ("development", "key-accounts"),
        ("letmeinplease", "k8s-prod-eu1"),
        (SECRET, "550e8400-e29b-41d4-a716-446655440000"),
        ("northwind", "{tenant: test-key-0001}"),
    ],
)
def test_an_entry_in_the_right_order_is_not_taken_for_a_reversed_one(tmp_path: Path, key: str, value: str) -> None:
    assert load_keys(config_of(tmp_path, f"{key}: {value}")).caller(key).tenant in value


def test_the_admin_flag_is_read(tmp_path: Path) -> None:
    keys = load_keys(config_of(tmp_path, f"{SECRET}: {{tenant: ops, admin: true}}"))
    assert keys.caller(SECRET) == caller_of(SECRET, "ops", admin=True)


def test_quotas_default_to_the_router_configuration(tmp_path: Path) -> None:
    text = f"{SECRET}: {{tenant: acme, weight: 3, max_waiting: 0}}\nother-key-1: initech"
    config = config_of(tmp_path, text).model_copy(update={"tenant_max_sessions": 7, "tenant_max_waiting": 9})
    keys = load_keys(config)
    assert keys.caller(SECRET).quota == Quota(3, max_sessions=7, max_waiting=0)
    assert keys.caller("other-key-1").quota == Quota(1, max_sessions=7, max_waiting=9)


@pytest.mark.parametrize(
    ("mode", "key", "num_warnings"),
    [(0o600, SECRET, 0), (0o640, SECRET, 0), (0o644, SECRET, 1), (0o644, f"sha256:{DIGEST}", 0)],
)
def test_world_readable_plain_text_keys_cause_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, mode: int, key: str, num_warnings: int
) -> None:
    config = config_of(tmp_path, f"'{key}': acme")
    Path(config.api_keys_file).chmod(mode)
    assert load_keys(config).caller(SECRET).tenant == "acme"
    assert len(caplog.records) == num_warnings
    assert SECRET not in caplog.text


def test_a_world_writable_file_is_refused(tmp_path: Path) -> None:
    config = config_of(tmp_path, f"{SECRET}: acme")
    Path(config.api_keys_file).chmod(0o646)
    with pytest.raises(InvalidRequest, match="not world-writable"):
        load_keys(config)


async def test_a_changed_file_is_reloaded_unless_invalid(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.ERROR)
    keys = load_keys(config := config_of(tmp_path, f"{SECRET}: acme"))
    watcher = asyncio.create_task(keys.watch_file(config, interval_s=0.01))

    def known(key: str) -> bool:
        try:
            return bool(keys.caller(key))
        except Unauthenticated:
            return False

    config_of(tmp_path, "another-key: acme")
    await until(lambda: known("another-key") and not known(SECRET))
    for broken in ("", "x: [", "another-key: acme\nshort: acme"):
        caplog.clear()
        config_of(tmp_path, broken)
        await until(lambda: caplog.records)
        assert known("another-key")
    caplog.clear()
    os.unlink(config.api_keys_file)
    await until(lambda: caplog.records)
    config_of(tmp_path, f"{SECRET}: acme")
    await until(lambda: known(SECRET) and not known("another-key"))
    watcher.cancel()


LOCAL_HOSTS = ["", "localhost", "LOCALHOST:8000", "localhost.", "127.0.0.1:8000", "[::1]:8000", "192.0.2.1"]
FOREIGN_HOSTS = [
    "a@localhost",
    "localhost/x",
    "evil.example",
    "localhost.evil.example",
    "127.0.0.1.evil.example:8000",
    "[",
    "a@b",
    "::1",
    "x:y",
]


@pytest.mark.parametrize(
    ("settings", "accepted", "refused"),
    [
        ({}, LOCAL_HOSTS, FOREIGN_HOSTS),
        ({"http_allowed_hosts": ("Models.example",)}, [*LOCAL_HOSTS, "models.example:80"], FOREIGN_HOSTS),
        ({"http_allowed_hosts": ("*",)}, LOCAL_HOSTS + FOREIGN_HOSTS, []),
        ({"http_host": "0.0.0.0"}, LOCAL_HOSTS + FOREIGN_HOSTS, []),
        ({"http_host": "0.0.0.0", "http_allowed_hosts": ("models.example",)}, ["models.example"], FOREIGN_HOSTS),
    ],
)
def test_unknown_host_names_are_refused_on_loopback(
    settings: dict[str, object], accepted: list[str], refused: list[str]
) -> None:
    allowed_hosts = AllowedHosts(RouterConfig.model_validate(settings))
    for host in accepted:
        allowed_hosts.check(host)
    for host in refused:
        with pytest.raises(InvalidRequest, match="http_allowed_hosts"):
            allowed_hosts.check(host)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        *(
            (f"tokens_per_day: {value}", "tokens_per_day to be a whole number")
            for value in ("200.000", "'200.000'", "${BUDGET}", "200,000", "200k", "2e5", "1:30", "", "off", SECRET)
        ),
        ("tokens_per_day: ${NO_SUCH_VARIABLE}", "set for tokens_per_day"),
        ("token_per_day: 5", "resembles tokens_per_day"),
        ("models: small", "models to be a list"),
        ("models:", "models to be a list"),
        (f"models: [{{{SECRET}: a}}]", "models to be a list"),
        (f"{SECRET}: b", "an unknown field"),
    ],
)
def test_an_error_names_the_field_and_its_line(tmp_path, monkeypatch, line, message):
    monkeypatch.setenv("BUDGET", "200.000")
    with pytest.raises(InvalidRequest, match=f"{message}.*line 3") as caught:
        load_keys(config_of(tmp_path, f"{SECRET}:\n  tenant: a\n  {line}\n"))
    assert SECRET not in str(caught.value)
