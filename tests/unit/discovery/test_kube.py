"""The Kubernetes client's TLS, deadlines and errors."""

import asyncio
import logging
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from paceline.discovery import kube

from tests.support.kube_api import kubeconfig
from tests.support.socket_servers import listening, self_signed
from tests.support.waiting import bounded

HEADERS = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n"


@asynccontextmanager
async def tls_api(folder: Path, response: bytes, *, trusted: bool = True) -> AsyncIterator[kube.Kube]:
    """Yield a client of a server that sends ``response`` and then stalls."""
    certificate = self_signed(folder)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate)

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while await reader.read(1 << 16):
            writer.write(response)

    async with listening(serve, lambda handler: asyncio.start_server(handler, "127.0.0.1", 0, ssl=context)) as server:
        url = f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        with pytest.MonkeyPatch.context() as environment:
            authority = str(certificate) if trusted else ""
            environment.setenv("KUBECONFIG", kubeconfig(folder / "config", url, "token", "here", authority))
            async with kube.connected() as client:
                yield client


async def test_tls_is_verified_and_requests_are_not_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    async with tls_api(tmp_path, HEADERS + b"{}") as client:
        assert await client.call("GET", "leases") == {}
    assert "HTTP Request" not in caplog.text
    async with tls_api(tmp_path, HEADERS + b"{}", trusted=False) as client:
        with pytest.raises(kube.KubeError, match="CERTIFICATE_VERIFY_FAILED"):
            await client.call("GET", "leases")


@pytest.mark.parametrize("response", [b"", HEADERS + b"{"], ids=["headers", "body"])
async def test_a_stalled_response_times_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, response: bytes) -> None:
    monkeypatch.setattr(kube, "TIMEOUT_S", 0.5)
    monkeypatch.setattr(kube, "WATCH_TIMEOUT_S", 0)
    async with tls_api(tmp_path, response) as client:
        with pytest.raises(kube.KubeError, match="timed out"):
            await bounded(client.call("GET", "leases"))
        with pytest.raises(kube.KubeError, match="timed out"):
            await bounded(anext(client.watch("leases", "1")))
