"""Who calls: API key -> tenant.

The keys file is YAML, one entry per key. A key stands there as it is, or as its SHA-256, so that the file need not
hold secrets:

    format_version: 1  # optional; this name is reserved and is never a key
    pk-live-1234: acme
    sha256:9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08: initech
    pk-ops-5678: {tenant: ops, admin: true}
    pk-live-9012: {tenant: umbrella, weight: 3, max_sessions: 64, max_waiting: 32}
    pk-free-3456: {tenant: acme, requests_per_minute: 60, tokens_per_minute: 20000}

Admins also see what all tenants do together (``/internal/status``). A tenant of weight 3 has three times the share of
one that doesn't say; its keys must agree on that and on its bounds, while rates are each key's own (``rates``).
A router takes the file over when it changes.
"""

from __future__ import annotations

import asyncio
import hashlib
import ipaddress
import logging
import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from pydantic import Field, ValidationError

from paceline.config.base import StrictConfig
from paceline.config.router import RouterConfig
from paceline.config.strict_yaml import YamlError, load_yaml
from paceline.router.context import bearer_key
from paceline.router.rates import RateLimit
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
FOLLOW_S = 2.0  # how often the file is looked at
_OTHERS_READ, _OTHERS_WRITE = 0o004, 0o002
_KEY = re.compile(r"[\x21-\x7e]{8,512}")  # what fits in a header
_HASHED = re.compile(r"sha256:([0-9a-f]{64})")
_HOST = re.compile(r"(\[[0-9A-Fa-f:.]+\]|[^\s:/?#@\[\]]+)(?::[0-9]*)?")  # of a Host header, with its port


@dataclass(frozen=True, slots=True)
class Caller:
    """Whose key a call carries."""

    tenant: str
    admin: bool = False
    quota: Quota = field(default_factory=Quota)
    rate: RateLimit = field(default_factory=RateLimit)


EVERYBODY = Caller(DEFAULT_TENANT, admin=True)


class Keys:
    """The API keys known, by digest. With None, everyone is the default tenant, and its admin."""

    def __init__(self, callers: Mapping[str, Caller] | None) -> None:
        # Looked up by digest: how long a dictionary takes says nothing about a key nobody knows.
        self._callers = callers

    @property
    def required(self) -> bool:
        """Whether a call without a key is refused."""
        return self._callers is not None

    def caller_of(self, headers: Mapping[str, str]) -> Caller:
        """Who calls, by the headers of a request or the metadata of a call. Where no key is required, none is read.

        Raises:
            Unauthenticated: see ``caller``; or the header is malformed.
        """
        return self.caller(bearer_key(headers)) if self.required else EVERYBODY

    def caller(self, key: str) -> Caller:
        """Whose a key is.

        Raises:
            Unauthenticated: keys are required, and this is none or one nobody knows.
        """
        if self._callers is None:
            return EVERYBODY
        if not key:
            raise Unauthenticated("an API key is required: send 'authorization: Bearer KEY'")
        caller = self._callers.get(_digest(key))
        if caller is None:
            raise Unauthenticated("the API key is not known")
        return caller

    async def follow(self, config: RouterConfig, every_s: float = FOLLOW_S) -> None:
        """Take over what the keys file says whenever it changes, until cancelled. One that is wrong changes nothing."""
        seen = None  # it may have changed since it was first read
        while True:
            now = file_signature(config.api_keys_file)
            if now != seen:
                seen = now
                try:
                    self._callers = await asyncio.to_thread(_reload, config, self._callers or {})
                except InvalidRequest as error:
                    log.error("the API keys stay as they were: %s", error)
            await asyncio.sleep(every_s)


OPEN = Keys(None)


def load_keys(config: RouterConfig) -> Keys:
    """The keys of a router's configuration.

    Raises:
        InvalidRequest: the file is missing, broken, empty or anybody's to write; or there is none, and strangers could
            reach the router.
    """
    if config.api_keys_file:
        return Keys(_load(config))
    for name in ("grpc_host", "http_host"):
        host = getattr(config, name)
        if not (is_loopback(host) or config.insecure or config.ingress_tls.ca_file):
            raise InvalidRequest(
                "api_keys_file",
                expected=f"a file of API keys, as {name} is not on loopback",
                got="",
                hint=f"{name}={host}; write `a-secret-of-yours: you` into a YAML file, and name it",
            )
    return OPEN


class Names:
    """The names an HTTP ingress goes by.

    A page in a browser can have its own name mean this machine (DNS rebinding) and then read what anybody on it may.
    So on loopback only addresses, localhost and configured names are answered to; elsewhere keys keep strangers out.
    """

    def __init__(self, config: RouterConfig) -> None:
        self._any = "*" in config.http_allowed_hosts or not (config.http_allowed_hosts or is_loopback(config.http_host))
        self._names = {name.lower() for name in config.http_allowed_hosts}

    def check(self, host: str) -> None:
        """Raise InvalidRequest unless a ``Host`` header means this ingress."""
        if not (self._any or not host or self._known(host)):
            hint = "the router's http_allowed_hosts lists further ones"
            raise InvalidRequest("host", expected="an address, localhost or a configured name", got=host, hint=hint)

    def _known(self, host: str) -> bool:
        found = _HOST.fullmatch(host)
        name = found[1].strip("[]").removesuffix(".").lower() if found else ""
        try:
            return name in self._names or name == "localhost" or bool(ipaddress.ip_address(name))
        except ValueError:  # no address
            return False


def _digest(key: str) -> str:
    return hashlib.sha256(key.encode("utf-8", "surrogatepass")).hexdigest()


def _reload(config: RouterConfig, before: Mapping[str, Caller]) -> dict[str, Caller]:
    """Keys whose entries are as before keep what they have used of their rates."""
    return {key: before[key] if before.get(key) == caller else caller for key, caller in _load(config).items()}


def _load(config: RouterConfig) -> dict[str, Caller]:
    path = config.api_keys_file
    pairs, mode = _read(path)
    callers = _parse(pairs, config)
    if mode & _OTHERS_WRITE:
        hint = f"anybody could add keys; chmod o-w {path}"
        raise InvalidRequest("api_keys_file", expected="a file that others can't write to", got=path, hint=hint)
    if mode & _OTHERS_READ and not all(_HASHED.fullmatch(key) for key in pairs):
        log.warning("anybody on this machine can read the API keys in %s: chmod o-r, or write them as sha256:", path)
    return callers


def _read(path: str) -> tuple[dict[Any, Any], int]:
    """What stands in the file, and its mode."""
    try:
        with Path(path).open(encoding="utf-8") as file:
            mode = os.fstat(file.fileno()).st_mode
            pairs = load_yaml(file.read(), secret=True)
    except (OSError, UnicodeDecodeError) as error:
        raise InvalidRequest("api_keys_file", expected="a readable file", got=path, hint=str(error)) from error
    except YamlError as error:
        raise InvalidRequest("api_keys_file", expected="valid YAML, each key once", got=path, hint=str(error)) from None
    if isinstance(pairs, dict):
        check_format_version(f"api_keys_file {path}", pairs, KEYS_FORMAT_VERSION)
        pairs.pop(FORMAT_VERSION_KEY, None)
    if not isinstance(pairs, dict) or not pairs:
        raise InvalidRequest("api_keys_file", expected="a mapping of key to tenant, not empty", got=path)
    return pairs, mode


class _Entry(StrictConfig):
    """What stands for a key."""

    tenant: str = Field(pattern=r"^[A-Za-z0-9._-]{1,64}$")
    admin: bool = False
    weight: int = Field(1, ge=1, le=MAX_WEIGHT)
    max_sessions: int | None = Field(None, ge=1)
    max_waiting: int | None = Field(None, ge=0)
    requests_per_minute: int | None = Field(None, ge=1, le=MAX_RATE)
    tokens_per_minute: int | None = Field(None, ge=1, le=MAX_RATE)


def _parse(pairs: Mapping[Any, Any], config: RouterConfig) -> dict[str, Caller]:
    """Callers by digest. Errors count entries and quote no invalid value: a misplaced key could be in it."""
    path = config.api_keys_file
    if len(pairs) > MAX_KEYS:
        raise InvalidRequest("api_keys_file", expected=f"at most {MAX_KEYS} keys", got=len(pairs), hint=f"in {path}")
    callers: dict[str, Caller] = {}
    quotas: dict[str, Quota] = {}
    for number, (key, value) in enumerate(pairs.items(), start=1):
        where = f"api_keys_file, entry {number}"
        caller = _caller_of(value, config)
        if caller is None:
            expected = (
                "a tenant of at most 64 letters, digits and . _ -, or {tenant: …} with admin: true, "
                f"weight: 1 to {MAX_WEIGHT}, max_sessions: 1 or more, max_waiting: 0 or more, "
                "requests_per_minute and tokens_per_minute: 1 or more"
            )
            raise InvalidRequest(where, expected=expected, got="another value", hint=f"in {path}")
        digest = _digest_of(key)
        if digest is None:
            expected = "a key of 8 to 512 printable characters, or sha256: and 64 hexadecimal digits"
            raise InvalidRequest(where, expected=expected, got="another key", hint=f"write KEY: TENANT in {path}")
        if callers.setdefault(digest, caller) != caller:
            raise InvalidRequest(where, expected="a key of one tenant", got="a key given before", hint=f"in {path}")
        if quotas.setdefault(caller.tenant, caller.quota) != caller.quota:
            expected = f"the weight, max_sessions and max_waiting that {caller.tenant} has in an earlier entry"
            raise InvalidRequest(where, expected=expected, got="other limits", hint=f"in {path}")
    return callers


def _caller_of(value: object, config: RouterConfig) -> Caller | None:
    given: Mapping[Any, Any] = value if isinstance(value, dict) else {"tenant": value}
    bounds = {"max_sessions": config.tenant_max_sessions, "max_waiting": config.tenant_max_waiting}
    try:
        entry = _Entry.model_validate(bounds | dict(given))
    except ValidationError:
        return None
    quota = Quota(entry.weight, entry.max_sessions, entry.max_waiting)
    return Caller(entry.tenant, entry.admin, quota, RateLimit(entry.requests_per_minute, entry.tokens_per_minute))


def _digest_of(key: object) -> str | None:
    if not isinstance(key, str):
        return None
    hashed = _HASHED.fullmatch(key)
    if hashed:
        return hashed.group(1)
    return _digest(key) if _KEY.fullmatch(key) and not key.startswith("sha256:") else None
