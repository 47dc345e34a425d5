"""Which connections bypass the proxy that the environment sets. The command line and the services share these rules."""

from __future__ import annotations

import ipaddress
import os
import re
import socket

DIRECT = ("grpc.enable_http_proxy", 0)  # The channel option that bypasses it.

_GRPC_VARIABLES = ("grpc_proxy", "https_proxy", "http_proxy")  # gRPC reads the first that is set, in lower case only.
_TARGET_SCHEME = re.compile(r"^(?:dns|ipv4|ipv6):(?://[^/]*)?/?")


def is_local_host(host: str) -> bool:
    """Whether a name or an IP address means this machine. Names are not looked up."""
    host = host.strip("[]").rstrip(".").lower()
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host in ("localhost", socket.gethostname().lower()) or host.endswith(".localhost")
    if address.is_loopback or address.is_unspecified:
        return True
    try:
        with socket.socket(socket.AF_INET if address.version == 4 else socket.AF_INET6) as probe:
            probe.bind((host, 0))  # Only an address of this machine can be bound.
    except OSError:
        return False
    return True


def is_local_target(target: str) -> bool:
    """Whether a gRPC target, which is HOST:PORT or a URI, is on this machine."""
    addresses = _TARGET_SCHEME.sub("", target).split(",")
    return all(is_local_host(re.sub(r":\d+$", "", address)) for address in addresses)


def grpc_proxy_hint(details: str) -> str:
    """Return a clause that names the proxy's variable if a gRPC error is about that proxy, or else an empty string."""
    variable = next((name for name in _GRPC_VARIABLES if name in os.environ), "")
    proxy = re.fullmatch(r"http://(?:.*@)?([^/]+?)(:\d+)?/?", os.environ.get(variable, ""))
    # gRPC reports the address that it tried, in which the proxy's name may have been resolved.
    if proxy and re.search(rf"HTTP proxy|{re.escape(proxy[2] or proxy[1])}\b", details):
        return f"; check the proxy in {variable}"
    return ""
