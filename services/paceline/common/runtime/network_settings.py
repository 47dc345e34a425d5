"""Reads the proxy and certificate variables that apply to one URL, so that a fault in any other does no harm.

A proxy's URL may hold a password, so messages give only the name of its variable.
"""

import contextlib
import ipaddress
import os
import re
import ssl
from collections.abc import Sequence
from urllib.parse import SplitResult, urlsplit

from paceline.common.types.errors import Unavailable

OPENSSL_CA_VARIABLES = ("SSL_CERT_FILE", "SSL_CERT_DIR")
REQUESTS_CA_VARIABLES = ("REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE")


class BrokenSetting(Unavailable):
    """A connection needs an environment variable whose value is unusable."""


def proxy_variable(url: str) -> str | None:
    """Return the name of the variable that holds the proxy for a URL, or None for a direct connection."""
    from paceline_client.proxies import is_local_host  # noqa: PLC0415  # the SDK imports gRPC, which is slow

    parts = urlsplit(url)
    exemptions = os.environ.get(_spelling("no_proxy"), "").lower().replace(",", " ").split()
    if not parts.hostname or is_local_host(parts.hostname) or any(_exempts(entry, parts) for entry in exemptions):
        return None
    return first_set([_spelling(f"{parts.scheme}_proxy"), _spelling("all_proxy")])


def proxy_url(variable: str) -> str:
    """Return the URL in a proxy variable. Raises BrokenSetting."""
    value = re.sub("^socks://", "socks5://", os.environ[variable].strip())  # as GNOME's settings write it
    url = value if "://" in value else f"http://{value}"
    with contextlib.suppress(ValueError):
        parts = urlsplit(url)
        if parts.scheme in {"http", "https", "socks5", "socks5h"} and parts.hostname and parts.port != 0:
            return url
    raise BrokenSetting(f"{variable}: expected a proxy's URL, such as http://HOST:PORT or socks5://HOST:PORT")


def trusted_authorities(variables: Sequence[str] = OPENSSL_CA_VARIABLES) -> ssl.SSLContext | None:
    """Load the certificates that the first of these variables names, if any is set. Raises BrokenSetting."""
    variable = first_set(variables)
    if variable is None:
        return None
    path = os.environ[variable]
    try:
        if any(map(os.path.isdir, path.split(os.pathsep))):
            return ssl.create_default_context(capath=path)
        return ssl.create_default_context(cafile=path)
    except OSError as error:
        reason = "it is not a PEM file" if isinstance(error, ssl.SSLError) else error.strerror
        raise BrokenSetting(f"{variable}: cannot read certificates from {path}: {reason}") from error


def settings_hint(url: str, error: BaseException, *, has_own_authorities: bool = False) -> str:
    """Return a clause that names the variable which may have made a request fail, or else an empty string."""
    if "CERTIFICATE_VERIFY_FAILED" in str(error) and not has_own_authorities:
        return f"; check the authorities in {first_set(OPENSSL_CA_VARIABLES) or 'SSL_CERT_FILE'}"
    with contextlib.suppress(ValueError):  # the URL itself is at fault
        if variable := proxy_variable(url):
            return f"; check the proxy in {variable}"
    return ""


def first_set(variables: Sequence[str]) -> str | None:
    return next((name for name in variables if os.environ.get(name, "").strip()), None)


def _spelling(variable: str) -> str:
    """Any case is accepted. Lower case takes precedence, even if it is empty."""
    if variable in os.environ:
        return variable
    return next((name for name in os.environ if name.lower() == variable), variable)


def _exempts(entry: str, url: SplitResult) -> bool:
    """Whether an entry of no_proxy covers a URL: ``*``, a network, or a domain with an optional scheme and port."""
    host = url.hostname or ""
    with contextlib.suppress(ValueError):
        return entry == "*" or ipaddress.ip_address(host) in ipaddress.ip_network(entry, strict=False)
    try:
        exempt = urlsplit(entry if "://" in entry else f"//{entry}")
        has_port = exempt.port in (None, url.port or (443 if url.scheme == "https" else 80))
    except ValueError:
        return False
    domain = (exempt.hostname or "").lstrip("*.")
    return has_port and exempt.scheme in ("", "all", url.scheme) and f".{host}".endswith(f".{domain}")
