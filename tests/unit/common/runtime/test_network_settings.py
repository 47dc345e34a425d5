"""Proxy and certificate variables. The mock hub serves as both a web server and an HTTP proxy."""

import asyncio
import os
import ssl
from importlib.util import find_spec

import httpx
import pytest
from aiohttp import test_utils, web
from paceline.cli.common.router_http import RouterHttp
from paceline.cli.provenance.jaeger import find_spans
from paceline.common.runtime.http.client import MAX_TIMEOUT_S, create_client
from paceline.common.runtime.network_settings import proxy_variable
from paceline.common.runtime.programs.key_log import ignore_unwritable_key_log
from paceline.common.runtime.rpc.certificates import Certificates
from paceline.common.terminal.errors import Failure
from paceline_client import Client, RetryPolicy, UnavailableError
from paceline_client.proxies import is_local_target

from tests.support.mock_hub import mock_hub
from tests.support.pki import Authority

PATH = "/api/models/a/b"
REMOTE = "http://router.invalid"
BROKEN = [
    ("ALL_PROXY", "socks5://proxy.invalid:1080"),
    ("all_proxy", "socks://proxy.invalid:1080/"),
    ("HTTP_PROXY", "http://[:port"),
    ("https_proxy", "ftp://proxy.invalid"),
    ("no_proxy", "fd00::/8,[::1],a:b:c,[,<local>"),
    ("SSL_CERT_FILE", "/missing"),
    ("SSL_CERT_FILE", __file__),
    ("SSL_CERT_DIR", "/missing"),
    ("SSLKEYLOGFILE", "/missing/keys"),
]


@pytest.fixture(autouse=True)
def clean_environment(monkeypatch):
    for name in list(os.environ):
        if name.lower().endswith("_proxy") or name.startswith("SSL"):
            monkeypatch.delenv(name)


@pytest.fixture(scope="module")
def server():
    with mock_hub() as hub:
        hub.add("a/b", {})
        yield hub.endpoint


@pytest.mark.parametrize(("name", "value"), BROKEN)
def test_a_setting_that_a_request_does_not_need_is_ignored(name, value, server, monkeypatch):
    monkeypatch.setenv(name, value)
    assert RouterHttp(server, None).get_json(PATH)["id"] == "a/b"
    with pytest.raises(Failure, match="HTTP status 401"):
        find_spans(server, "id", "router", 0)
    monkeypatch.setenv("http_proxy", server.removeprefix("http://"))
    assert RouterHttp(REMOTE, None).get_json(PATH)["id"] == "a/b"


@pytest.mark.parametrize("value", ["http://me:secret@[", "http://me:secret/@proxy", "ftp://proxy", "socks://proxy"])
@pytest.mark.parametrize("name", ["HTTP_PROXY", "all_proxy"])
def test_an_unusable_proxy_is_named_without_its_password(name, value, monkeypatch):
    if value.startswith("socks") and find_spec("socksio"):
        pytest.skip("SOCKS is supported")
    monkeypatch.setenv(name, value)
    with pytest.raises(Failure, match=name) as failure:
        RouterHttp(REMOTE, None).get_text(PATH)
    assert "secret" not in str(failure.value)


@pytest.mark.parametrize(("requested", "used"), [(None, MAX_TIMEOUT_S), (1e30, MAX_TIMEOUT_S), (45, 45)])
def test_every_request_has_a_bounded_timeout(requested, used, server):
    with create_client(httpx) as client:
        response = client.get(server + PATH, timeout=requested)
    assert response.request.extensions["timeout"] == dict.fromkeys(("connect", "read", "write", "pool"), used)


def test_a_proxy_that_refuses_a_tunnel_is_named(server, monkeypatch):
    monkeypatch.setenv("https_proxy", server)
    with pytest.raises(Failure, match="check the proxy in https_proxy"):
        RouterHttp("https://router.invalid", None).get_text(PATH)
    client = Client("router.invalid:9000", retry=RetryPolicy(budget_s=0))
    with client, pytest.raises(UnavailableError, match="check the proxy in https_proxy"):
        client.models()


async def test_https_trusts_the_authorities_in_the_environment(tmp_path, monkeypatch):
    async def handle(request):
        return web.Response(text="hello")

    files = Authority().issue(tmp_path, "127.0.0.1")
    server = test_utils.RawTestServer(handle)
    await server.start_server(ssl=Certificates(files.model_copy(update={"ca_file": ""}), "tls").https())
    router = RouterHttp(str(server.make_url("")), None)
    monkeypatch.setenv("SSL_CERT_FILE", files.ca_file)
    assert await asyncio.to_thread(router.get_text, "/") == "hello"
    for path in ("/missing", __file__, Authority().issue(tmp_path / "other", "x").ca_file):
        monkeypatch.setenv("SSL_CERT_FILE", path)
        with pytest.raises(Failure, match="SSL_CERT_FILE"):
            await asyncio.to_thread(router.get_text, "/")
    await server.close()


@pytest.mark.parametrize(
    ("exemptions", "direct", "proxied"),
    [
        ("other, Corp.example", "a.corp.example", "acorp.example"),
        ("*.corp.example", "a.corp.example", "a.example"),
        ("corp.example:80", "corp.example", "corp.example:81"),
        ("http://a.example,https://b.example", "a.example", "b.example"),
        ("198.51.100.0/24", "198.51.100.7", "203.0.113.7"),
        ("2001:db8::/48", "[2001:db8::7]", "[2001:db8:1::7]"),
        ("", "0.0.0.0:8000", "localhost.example"),
    ],
)
def test_exemptions(exemptions, direct, proxied, monkeypatch):
    monkeypatch.setenv("ALL_PROXY", REMOTE)
    monkeypatch.setenv("NO_PROXY", exemptions)
    assert [proxy_variable(f"http://{host}") for host in (direct, proxied)] == [None, "ALL_PROXY"]


def test_local_grpc_targets():
    local = ["LOCALHOST:1", "0.0.0.0:1", "[::]:1", "127.0.0.2:1", "dns:///localhost:1", "ipv6:[::1]:1,[::1]:2"]
    remote = ["router:1", "dns://127.0.0.1/router:1", "ipv4:127.0.0.1:1,203.0.113.7:1"]
    assert list(filter(is_local_target, local + remote)) == local


def test_only_an_unwritable_key_log_is_ignored(tmp_path, monkeypatch, capsys):
    for path, kept in ((f"{tmp_path}/keys", True), (f"{tmp_path}/missing/keys", False), (str(tmp_path), False)):
        monkeypatch.setenv("SSLKEYLOGFILE", path)
        ignore_unwritable_key_log()
        assert ssl.create_default_context().keylog_filename == (path if kept else None)
        assert ("SSLKEYLOGFILE" in capsys.readouterr().err) != kept
