"""Creates httpx clients that follow ``network_settings``, and whose requests have bounded timeouts.

Left to itself, httpx reads every proxy and certificate variable when a client is created, and fails if any is unusable.
It also sends requests for this machine to a proxy, and ignores networks in ``no_proxy``.
"""

import contextlib
import ssl
import threading
from types import ModuleType
from typing import Any

from paceline.common.runtime.network_settings import BrokenSetting, proxy_url, proxy_variable, trusted_authorities

# A library may pass no timeout, or one from a variable such as HF_HUB_ETAG_TIMEOUT that overflows a socket's.
MAX_TIMEOUT_S = 3600.0


def create_client(httpx: ModuleType, tls: ssl.SSLContext | None = None, **options: Any) -> Any:
    """Return a ``Client`` with these options, whose requests may also raise BrokenSetting.

    Args:
        httpx: httpx, or the fork of it that the Hugging Face hub's library uses.
        tls: Replaces the authorities that the environment names.
    """
    return httpx.Client(transport=_Transport(httpx, tls), trust_env=False, **options)


class _Transport(contextlib.ExitStack):
    """Chooses the route for each request, because a redirect may lead to a host with other settings."""

    def __init__(self, httpx: ModuleType, tls: ssl.SSLContext | None) -> None:
        super().__init__()
        self._httpx = httpx
        self._tls = tls
        self._lock = threading.Lock()
        self._transports: dict[tuple[str, str | None], Any] = {}  # by scheme and proxy variable

    def handle_request(self, request: Any) -> Any:
        request.extensions["timeout"] = {
            phase: MAX_TIMEOUT_S if timeout_s is None else min(timeout_s, MAX_TIMEOUT_S)
            for phase, timeout_s in request.extensions["timeout"].items()
        }
        route = request.url.scheme, proxy_variable(str(request.url))
        with self._lock:
            if route not in self._transports:
                self._transports[route] = self.enter_context(self._create(*route))
        return self._transports[route].handle_request(request)

    def _create(self, scheme: str, variable: str | None) -> Any:
        tls = (self._tls or trusted_authorities()) if scheme == "https" else ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        if variable is None:
            return self._httpx.HTTPTransport(verify=tls or True, trust_env=False)
        try:
            return self._httpx.HTTPTransport(verify=tls or True, trust_env=False, proxy=proxy_url(variable))
        except ImportError as error:
            raise BrokenSetting(f"{variable} names a SOCKS proxy, which needs `pip install socksio`") from error
        except ValueError, self._httpx.InvalidURL:
            raise BrokenSetting(f"{variable}: the proxy's URL is invalid") from None  # the error may quote a password
