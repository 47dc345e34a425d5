"""Parses Redis URLs without ever quoting them.

A password with an unescaped ``/``, ``?`` or ``#`` spills into the host, port, path or options, which are logged. Such
a URL is therefore refused even if it is well-formed, and errors have fixed texts. redis-py parses the options.
"""

import re
from dataclasses import dataclass
from typing import Any
from urllib.parse import parse_qsl, unquote, urlencode

import redis
from redis.connection import parse_url, to_bool

SENTINEL_PORT = 26379
ENCODING_HINT = "percent-encode special characters in the user and password, such as %2F for / and %40 for @"
OPTIONS_HINT = f"an option is unknown or has an invalid value; {ENCODING_HINT}"
_SENTINEL_PREFIX = "sentinel_"
_URL = re.compile(
    r"(?P<scheme>(?i:rediss?(\+sentinel)?|unix))://(?P<userinfo>[^/?#]*@)?(?P<hosts>[^/?#]*)(?P<path>[^?#]*)"
    r"\??(?P<query>[^#]*)(?P<fragment>.*)",
    re.DOTALL,
)
_HOST = re.compile(r"([\w.-]*|\[[\da-fA-F:.]+(%[\w.-]+)?\])(:\d*)?")
_SENTINEL_PATH = re.compile(r"/(?P<name>[^/]+)(?P<database>/\d*)?")


class UrlError(ValueError):
    """An invalid URL. The message contains no part of it."""


@dataclass(frozen=True, slots=True, repr=False)
class Endpoint:
    """redis-py's connection options for one server."""

    options: dict[str, Any]
    tls: bool


@dataclass(frozen=True, slots=True)
class RedisUrl:
    server: Endpoint  # has no host or port if there are Sentinels
    sentinels: tuple[Endpoint, ...] = ()
    master_name: str = ""


def parse_redis_url(url: str) -> RedisUrl:
    """Raises UrlError."""
    parts = _URL.fullmatch(url.rstrip("\r\n"))  # a URL from a file or a Secret often ends with a newline
    if parts is None:
        raise UrlError("the scheme is missing or unknown")
    if _has_misplaced_credentials(parts):
        raise UrlError(ENCODING_HINT)
    scheme, _, sentinel = parts["scheme"].lower().partition("+")
    hosts = parts["hosts"].split(",") if sentinel else [parts["hosts"]]
    if not all(map(_HOST.fullmatch, hosts)) or (sentinel and not all(hosts)):
        raise UrlError(f"the host or port is invalid; {ENCODING_HINT}")
    if scheme == "unix" and not parts["path"]:
        raise UrlError("the socket's path is missing")
    return _parse_sentinel_url(scheme, hosts, parts) if sentinel else RedisUrl(_endpoint(parts[0]))


def _has_misplaced_credentials(parts: re.Match[str]) -> bool:
    """Whether the ``@`` that ends a password, or a password option, lies in a part that is not secret."""
    plain_socket = parts["scheme"].lower() == "unix" and not (parts["userinfo"] or parts["hosts"])
    options = [option for option in parts["query"].split("&") if not re.match(r"\w*(password|username)=", option)]
    public = "".join(["" if plain_socket else parts["path"], *options, parts["fragment"]])
    location = "".join([parts["userinfo"] or "", parts["path"]])
    return "@" in public or re.search("[,&;/]password=", location) is not None


def _parse_sentinel_url(scheme: str, hosts: list[str], parts: re.Match[str]) -> RedisUrl:
    path = _SENTINEL_PATH.fullmatch(parts["path"])
    if path is None:
        raise UrlError("a Sentinel URL ends with /MASTER_NAME or /MASTER_NAME/DB")
    given = dict(parse_qsl(parts["query"]))
    server = {name: value for name, value in given.items() if not name.startswith(_SENTINEL_PREFIX)}
    own = {name.removeprefix(_SENTINEL_PREFIX): value for name, value in given.items() if name not in server}
    tls = to_bool(own.pop("ssl", scheme == "rediss"))
    inherited = {name: value for name, value in server.items() if tls and name.startswith("ssl_")}
    sentinels = tuple(
        _endpoint(f"{'rediss' if tls else 'redis'}://{host}?{urlencode(inherited | own)}", port=SENTINEL_PORT)
        for host in hosts
    )
    primary = _endpoint(f"{scheme}://{parts['userinfo'] or ''}{path['database'] or ''}?{urlencode(server)}")
    return RedisUrl(primary, sentinels, unquote(path["name"]))


def _endpoint(url: str, **defaults: Any) -> Endpoint:
    try:
        url.encode()  # otherwise AUTH would fail with an error that quotes the character
        options = defaults | parse_url(url)
    except ValueError:
        raise UrlError(f"the port or an option is invalid; {ENCODING_HINT}") from None
    return Endpoint(options, tls=options.pop("connection_class", None) is redis.SSLConnection)
