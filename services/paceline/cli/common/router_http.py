"""Reads a router's HTTP endpoints, with errors that name the cause."""

import json
import os
import ssl
from dataclasses import dataclass
from typing import Any

import httpx

from paceline.common.runtime.http.client import create_client
from paceline.common.runtime.network_settings import BrokenSetting, settings_hint
from paceline.common.terminal.errors import Failure

TIMEOUT_S = 5.0
DEFAULT_HTTP_URL = "http://127.0.0.1:8000"
_ERROR_MESSAGES: tuple[tuple[type[Exception], str], ...] = (
    (httpx.ProxyError, "the proxy refused the connection"),
    (httpx.TimeoutException, "timed out"),
    (httpx.RemoteProtocolError, "the server does not speak HTTP/1; is this the gRPC port?"),
    (httpx.UnsupportedProtocol, f"expected a URL such as {DEFAULT_HTTP_URL}"),
    (httpx.InvalidURL, f"expected a URL such as {DEFAULT_HTTP_URL}"),
)


@dataclass(frozen=True, slots=True)
class RouterHttp:
    """Its methods raise Failure."""

    url: str
    api_key: str | None
    timeout_s: float = TIMEOUT_S
    tls: ssl.SSLContext | None = None

    def get_json(self, path: str) -> Any:
        return self._parse(path, self.get_text(path))

    def post_json(self, path: str, body: object) -> Any:
        return self._parse(path, self._request("POST", path, body))

    def get_text(self, path: str) -> str:
        return self._request("GET", path)

    def _parse(self, path: str, text: str) -> Any:
        try:
            return json.loads(text)
        except ValueError as error:
            raise Failure(f"{self.url}{path}: the server is not a Paceline router") from error

    def _request(self, method: str, path: str, body: object = None) -> str:
        api_key = self.api_key or os.environ.get("PACELINE_API_KEY")  # as the SDK does
        headers = {"authorization": f"Bearer {api_key}"} if api_key else {}
        try:
            with create_client(httpx, self.tls, base_url=self.url, timeout=self.timeout_s, headers=headers) as web:
                return str(web.request(method, path, json=body).raise_for_status().text)
        except BrokenSetting as error:
            raise Failure(f"{self.url}{path}: {error}") from error
        except httpx.HTTPStatusError as error:
            raise Failure(f"{self.url}{path}: HTTP status {error.response.status_code}") from error
        except (httpx.HTTPError, httpx.InvalidURL, ValueError) as error:
            message = next(
                (text for kind, text in _ERROR_MESSAGES if isinstance(error, kind)), "the connection was lost"
            )
            if isinstance(error, httpx.ConnectError):
                message = f"could not connect: {error}"
            hint = settings_hint(self.url, error, has_own_authorities=self.tls is not None)
            raise Failure(f"{self.url}{path}: {message}{hint}") from error
