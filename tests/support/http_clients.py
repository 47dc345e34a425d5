"""An HTTP client for the tests' own servers."""

import httpx

from tests.support.waiting import PATIENCE_S


def plain_http_client(base_url: str = "") -> httpx.AsyncClient:
    """It loads no CA certificates, which would take longer than most tests."""
    return httpx.AsyncClient(base_url=base_url, timeout=PATIENCE_S, verify=False)
