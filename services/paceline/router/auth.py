"""Authentication: maps API keys to tenants, and checks the Host header.

The keys file is YAML with one entry per key. A key is fields in plain text or as its SHA-256, so that the file need not
hold secrets:

    format_version: 1  # optional; this name is reserved and is never a key
    pk-live-1234: acme
    sha256:9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08: initech
    pk-ops-5678: {tenant: ops, admin: true}
    pk-live-9012: {tenant: umbrella, weight: 3, max_sessions: 64, max_waiting: 32}
    pk-free-3456: {tenant: acme, requests_per_minute: 60, tokens_per_minute: 20000}

Admins can see the statistics of all tenants at ``/internal/status``. The default weight is 1. All keys of a tenant must
agree on its weight, max_sessions and max_waiting, while rate limits are per key. The file is reloaded when it changes.
"""

from __future__ import annotations

import asyncio
import hashlib
import ipaddress
import logging
import os
import re
import stat
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from pydantic import Field, ValidationError

from paceline.config.base import StrictConfig
from paceline.config.router import RouterConfig
from paceline.config.strict_yaml import YamlError, load_yaml
from paceline.router.headers import bearer_key
from paceline.router.rate_limit import RateLimit
from paceline.runtime.certificates import file_signature
from paceline.runtime.ports import is_loopback
from paceline.types.errors import InvalidRequest, Unauthenticated
from paceline.types.format_version import FORMAT_VERSION_KEY, check_format_version
from paceline.types.requests import Quota

log = logging.getLogger(__name__)

DEFAULT_TENANT = "default"
KEYS_FORMAT_VERSION = 1
MAX_KEYS = 100_000
MAX_WEIGHT = 1000
MAX_RATE = 10**12
RELOAD_INTERVAL_S = 2.0
_KEY = re.compile(r"[\x21-\x7e]{8,512}")  # valid in a header
_HASHED = re.compile(r"sha256:([0-9a-f]{64})")
_HOST = re.compile(r"(\[[0-9A-Fa-f:.]+\]|[^\s:/?#@\[\]]+)(?::[0-9]*)?")  # a Host header; the port is optional


@dataclass(frozen=True, slots=True)
class Caller:
    tenant: str
    admin: bool = False
    quota: Quota = field(default_factory=Quota)
    rate: RateLimit = field(default_factory=RateLimit)


ANONYMOUS = Caller(DEFAULT_TENANT, admin=True)


class Keys:
    """Callers by the digest of their API key. With None, every caller is an admin of the default tenant."""

    def __init__(self, callers: Mapping[str, Caller] | None) -> None:
        self._callers = callers  # keyed by digest, so that lookup time reveals nothing about a key

    def authenticate(self, headers: Mapping[str, str]) -> Caller:
        """Identify the caller, or raise Unauthenticated. If no key is required, the header is not even parsed."""
        return ANONYMOUS if self._callers is None else self.caller(bearer_key(headers))

    def caller(self, key: str) -> Caller:
        if self._callers is None:
            return ANONYMOUS
        if not key:
            raise Unauthenticated("an API key is required: send 'authorization: Bearer KEY'")
        caller = self._callers.get(_digest(key))
        if caller is None:
            raise Unauthenticated("the API key is not known")
        return caller

    async def watch_file(self, config: RouterConfig, interval_s: float = RELOAD_INTERVAL_S) -> None:
        """Reload the keys file whenever it changes, until cancelled. An invalid file is logged and ignored."""
        last_signature = None  # the file may have changed since it was first read
        while True:
            if (signature := file_signature(config.api_keys_file)) != last_signature:
                last_signature = signature
                try:
                    self._callers = await asyncio.to_thread(_reload, config, self._callers or {})
                except InvalidRequest as error:
                    log.error("invalid API keys file, keeping the previous keys: %s", error)
            await asyncio.sleep(interval_s)


OPEN = Keys(None)


def load_keys(config: RouterConfig) -> Keys:
    """Raises InvalidRequest for an invalid or world-writable file, or if a router beyond loopback has no file."""
    if config.api_keys_file:
        return Keys(_load(config))
    for name in ("grpc_host", "http_host"):
        host = getattr(config, name)
        if not (is_loopback(host) or config.insecure or config.ingress_tls.ca_file):
            raise InvalidRequest(
                "api_keys_file",
                expected=f"a file of API keys, as {name} is not on loopback",
                got="",
                hint=f"{name}={host}; set api_keys_file to a YAML file with lines of `KEY: TENANT`",
            )
    return OPEN


class AllowedHosts:
    """Checks the Host header against DNS rebinding, by which a web page could read from a router on loopback.

    On loopback, only IP addresses, localhost and configured names are accepted. Elsewhere, API keys protect the router.
    """

    def __init__(self, config: RouterConfig) -> None:
        names = config.http_allowed_hosts
        self._allow_any = "*" in names or not (names or is_loopback(config.http_host))
        self._names = {name.lower() for name in names}

    def check(self, host: str) -> None:
        if not (self._allow_any or not host or self._is_allowed(host)):
            hint = "add the name to the router's http_allowed_hosts"
            raise InvalidRequest("host", expected="an address, localhost or a configured name", got=host, hint=hint)

    def _is_allowed(self, host: str) -> bool:
        match = _HOST.fullmatch(host)
        name = match[1].strip("[]").removesuffix(".").lower() if match else ""
        try:
            return name in self._names or name == "localhost" or bool(ipaddress.ip_address(name))
        except ValueError:  # not an IP address
            return False


def _digest(key: str) -> str:
    return hashlib.sha256(key.encode("utf-8", "surrogatepass")).hexdigest()


def _reload(config: RouterConfig, previous: Mapping[str, Caller]) -> dict[str, Caller]:
    """Unchanged entries keep their rate limit usage."""
    return {key: previous[key] if previous.get(key) == caller else caller for key, caller in _load(config).items()}


def _load(config: RouterConfig) -> dict[str, Caller]:
    path = config.api_keys_file
    entries, mode = _read(path)
    callers = _parse(entries, config)
    if mode & stat.S_IWOTH:
        hint = f"any user could add keys; run chmod o-w {path}"
        raise InvalidRequest("api_keys_file", expected="a file that is not world-writable", got=path, hint=hint)
    if mode & stat.S_IROTH and not all(_HASHED.fullmatch(key) for key in entries):
        log.warning("the API keys in %s are world-readable: run chmod o-r, or store them as sha256: digests", path)
    return callers


def _read(path: str) -> tuple[dict[Any, Any], int]:
    """Return the file's entries and its permission bits."""
    try:
        with Path(path).open(encoding="utf-8") as file:
            mode = os.fstat(file.fileno()).st_mode
            entries = load_yaml(file.read(), secret=True)
    except (OSError, UnicodeDecodeError) as error:
        raise InvalidRequest("api_keys_file", expected="a readable file", got=path, hint=str(error)) from error
    except YamlError as error:
        raise InvalidRequest("api_keys_file", expected="valid YAML, each key once", got=path, hint=str(error)) from None
    if isinstance(entries, dict):
        check_format_version(f"api_keys_file {path}", entries, KEYS_FORMAT_VERSION)
        entries.pop(FORMAT_VERSION_KEY, None)
    if not isinstance(entries, dict) or not entries:
        raise InvalidRequest("api_keys_file", expected="a mapping of key to tenant, not empty", got=path)
    return entries, mode


class _Entry(StrictConfig):
    tenant: str = Field(pattern=r"^[A-Za-z0-9._-]{1,64}$")
    admin: bool = False
    weight: int = Field(1, ge=1, le=MAX_WEIGHT)
    max_sessions: int | None = Field(None, ge=1)
    max_waiting: int | None = Field(None, ge=0)
    requests_per_minute: int | None = Field(None, ge=1, le=MAX_RATE)
    tokens_per_minute: int | None = Field(None, ge=1, le=MAX_RATE)


def _parse(entries: Mapping[Any, Any], config: RouterConfig) -> dict[str, Caller]:
    """Return callers by digest. Errors give the entry's number but never its value, which may be a misplaced key."""
    path = config.api_keys_file
    if len(entries) > MAX_KEYS:
        raise InvalidRequest("api_keys_file", expected=f"at most {MAX_KEYS} keys", got=len(entries), hint=f"in {path}")
    callers: dict[str, Caller] = {}
    quotas: dict[str, Quota] = {}
    for number, (key, value) in enumerate(entries.items(), start=1):
        where = f"api_keys_file, entry {number}"
        caller = _parse_entry(value, config)
        if caller is None:
            expected = (
                "a tenant of at most 64 letters, digits and . _ -, or {tenant: …} with admin: true, "
                f"weight: 1 to {MAX_WEIGHT}, max_sessions: 1 or more, max_waiting: 0 or more, "
                "requests_per_minute and tokens_per_minute: 1 or more"
            )
            raise InvalidRequest(where, expected=expected, got="an invalid value", hint=f"in {path}")
        digest = _parse_key(key)
        if digest is None:
            expected = "a key of 8 to 512 printable characters, or sha256: and 64 hexadecimal digits"
            raise InvalidRequest(where, expected=expected, got="an invalid key", hint=f"write KEY: TENANT in {path}")
        if callers.setdefault(digest, caller) != caller:
            raise InvalidRequest(where, expected="a key of one tenant", got="a duplicate key", hint=f"in {path}")
        if quotas.setdefault(caller.tenant, caller.quota) != caller.quota:
            expected = f"the weight, max_sessions and max_waiting that {caller.tenant} has in an earlier entry"
            raise InvalidRequest(where, expected=expected, got="other limits", hint=f"in {path}")
    return callers


def _parse_entry(value: object, config: RouterConfig) -> Caller | None:
    fields: Mapping[Any, Any] = value if isinstance(value, dict) else {"tenant": value}
    defaults = {"max_sessions": config.tenant_max_sessions, "max_waiting": config.tenant_max_waiting}
    try:
        entry = _Entry.model_validate(defaults | dict(fields))
    except ValidationError:
        return None
    quota = Quota(entry.weight, entry.max_sessions, entry.max_waiting)
    return Caller(entry.tenant, entry.admin, quota, RateLimit(entry.requests_per_minute, entry.tokens_per_minute))


def _parse_key(key: object) -> str | None:
    if not isinstance(key, str):
        return None
    hashed = _HASHED.fullmatch(key)
    if hashed:
        return hashed.group(1)
    return _digest(key) if _KEY.fullmatch(key) and not key.startswith("sha256:") else None
