"""Authentication: maps API keys to tenants, and checks the Host header.

The keys file is YAML with one entry per key. A key is given in plain text, as its SHA-256 or as an environment
variable, so that the file need not hold secrets:

    format_version: 1  # optional; this name is reserved and is never a key
    pk-live-1234: acme
    sha256:9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08: initech
    ${HOOLI_KEY}: hooli
    pk-ops-5678: {tenant: ops, admin: true}
    pk-live-9012: {tenant: umbrella, weight: 3, max_sessions: 64, max_waiting: 32}
    pk-free-3456: {tenant: acme, requests_per_minute: 60, tokens_per_minute: 20000}
    pk-live-7890: {tenant: globex, models: [small], tokens_per_month: 50000000, max_output_tokens: 1024}

Admins can see the statistics of all tenants at ``/internal/status``. The default weight is 1. Rate limits are per key;
all keys of a tenant must agree on its other limits and its models. The file is reloaded when it changes.
"""

import hashlib
import ipaddress
import logging
import re
import stat
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from paceline.common.config.loading import expand_variables
from paceline.common.config.router import RouterConfig
from paceline.common.files.strict_yaml import Node, YamlError, YamlLimits, read_yaml
from paceline.common.files.text import open_text
from paceline.common.runtime.machine.ports import is_loopback
from paceline.common.runtime.reloader import Reloader
from paceline.common.types.errors import Described, InvalidRequest, Unauthenticated, quoted
from paceline.common.types.format_version import FORMAT_VERSION_KEY, check_format_version
from paceline.common.types.requests import DEFAULT_TENANT, Quota, Request
from paceline.router.headers import bearer_key, vendor_key
from paceline.router.routes.model_aliases import quota_with_model_ids
from paceline.router.tenants.key_entry import ORDER_HINT, parse_entry
from paceline.router.tenants.key_mistakes import is_placeholder, looks_reversed
from paceline.router.tenants.rate_limit import RateLimit, RateStore

log = logging.getLogger(__name__)

KEYS_FORMAT_VERSION = 1
MAX_KEYS = 100_000
KEYS_FILE_LIMITS = YamlLimits(max_bytes=32 << 20, max_values=1_000_000)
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
    key_id: str = ""  # the digest of its API key; empty if none is required
    has_private_cache: bool = False  # it shares no cached prefixes with its tenant's other keys

    def identify(self, request: Request) -> Request:
        """Return the request as this caller's."""
        return replace(
            request,
            tenant=self.tenant,
            quota=self.quota,
            admin=self.admin,
            key_id=self.key_id,
            has_private_cache=self.has_private_cache,
        )


ANONYMOUS = Caller(DEFAULT_TENANT, admin=True)


class Keys:
    """Callers by the digest of their API key. With None, every caller is an admin of the default tenant."""

    def __init__(self, callers: Mapping[str, Caller] | None) -> None:
        self._callers = callers  # keyed by digest, so that lookup time reveals nothing about a key
        self.tenants_with_budgets = _tenants_with_budgets(callers or {})
        self.rate_store: RateStore | None = None

    @property
    def tenants(self) -> set[str]:
        return {caller.tenant for caller in ((ANONYMOUS,) if self._callers is None else self._callers.values())}

    def authenticate(self, headers: Mapping[str, str]) -> Caller:
        """Identify the caller, or raise Unauthenticated. If no key is required, the header is not even parsed."""
        if self._callers is None:
            return ANONYMOUS
        try:
            return self.caller(bearer_key(headers))
        except Unauthenticated:
            if not (key := vendor_key(headers)):
                raise
        return self.caller(key)  # a gateway may have put its own credentials in `authorization`

    def caller(self, key: str) -> Caller:
        if self._callers is None:
            return ANONYMOUS
        if not key:
            raise Unauthenticated("an API key is required: send 'authorization: Bearer KEY'")
        caller = self._callers.get(digest := _digest(key))
        if caller is None:
            raise Unauthenticated("the API key is not known")
        caller.rate.share(self.rate_store, digest)
        return caller

    async def watch_file(self, config: RouterConfig, interval_s: float = RELOAD_INTERVAL_S) -> None:
        """Reload the keys file at once and whenever it changes, until cancelled. An invalid file is only logged."""
        reloader = Reloader([config.api_keys_file], lambda: _reload(config, self._callers or {}))
        await reloader.watch(self._apply, _refuse, interval_s)

    async def _apply(self, reloaded: _Reloaded) -> None:
        self._callers, self.tenants_with_budgets = reloaded.callers, reloaded.tenants_with_budgets
        for rate, limits in reloaded.changed_rates:  # here, because the buckets belong to the event loop
            rate.set_limits(limits.requests_per_minute, limits.tokens_per_minute)


async def _refuse(error: InvalidRequest) -> None:
    log.error("invalid API keys file, keeping the previous keys: %s", error)


def _tenants_with_budgets(callers: Mapping[str, Caller]) -> frozenset[str]:
    return frozenset(caller.tenant for caller in callers.values() if caller.quota.budgets)


OPEN = Keys(None)


def load_keys(config: RouterConfig) -> Keys:
    """Raises InvalidRequest for an invalid or world-writable file, or if a router beyond loopback has no file."""
    if config.api_keys_file:
        return Keys(_load(config))
    for name in ("grpc_host", "http_host"):
        host = getattr(config, name)
        if not (is_loopback(host) or config.insecure or config.ingress_tls.ca_file):
            problem = f"API keys are required, because {name} is not on loopback ({host})"
            hint = "set api_keys_file to a YAML file with lines of `KEY: TENANT`"
            raise InvalidRequest("api_keys_file", problem=problem, hint=hint)
    return OPEN


class AllowedHosts:
    """Checks the Host header against DNS rebinding, by which a web page could read from a router on loopback.

    There, only IP addresses, localhost and configured names are accepted. Such a page has no API key, so a router with
    keys checks nothing unless names are configured.
    """

    def __init__(self, config: RouterConfig) -> None:
        names = config.http_allowed_hosts
        is_unprotected = is_loopback(config.http_host) and not config.api_keys_file
        self._allow_any = "*" in names or not (names or is_unprotected)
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


@dataclass(frozen=True, slots=True)
class _Reloaded:
    callers: dict[str, Caller]
    tenants_with_budgets: frozenset[str]
    changed_rates: list[tuple[RateLimit, RateLimit]]  # each outdated one, with its new limits


def _reload(config: RouterConfig, previous: Mapping[str, Caller]) -> _Reloaded:
    """Known keys keep their RateLimit, which running requests charge."""
    callers, changed = _load(config), []
    for digest in callers.keys() & previous.keys():
        caller, rate = callers[digest], previous[digest].rate
        callers[digest] = replace(caller, rate=rate)
        if rate != caller.rate:
            changed.append((rate, caller.rate))
    return _Reloaded(callers, _tenants_with_budgets(callers), changed)


def _load(config: RouterConfig) -> dict[str, Caller]:
    path = config.api_keys_file
    entries, mode = _read(path)
    callers = _parse(entries, config)
    if mode & stat.S_IWOTH:
        hint = f"any user could add keys; run chmod o-w {path}"
        raise InvalidRequest("api_keys_file", expected="a file that is not world-writable", got=path, hint=hint)
    if mode & stat.S_IROTH and not all(_HASHED.fullmatch(key) or "${" in key for key in entries):
        log.warning("the API keys in %s are world-readable: run chmod o-r, or store them as sha256: digests", path)
    return callers


def _read(path: str) -> tuple[dict[str, Node], int]:
    """Return the file's entries and its permission bits."""
    try:
        with open_text(Path(path), "api_keys_file") as file:
            entries = read_yaml(file, KEYS_FILE_LIMITS, secret=True).value
    except YamlError as error:
        problem = f"{quoted(path)} is not valid YAML: {error}"
        raise InvalidRequest("api_keys_file", problem=problem) from None
    if isinstance(entries, dict) and FORMAT_VERSION_KEY in entries:
        version = {FORMAT_VERSION_KEY: entries.pop(FORMAT_VERSION_KEY).plain(as_text=True)}
        check_format_version(f"api_keys_file {file.name}", version, KEYS_FORMAT_VERSION)
    if not isinstance(entries, dict) or not entries:
        problem = f"{quoted(path)} contains no mapping of key to tenant"
        raise InvalidRequest("api_keys_file", problem=problem, hint="write lines of `KEY: TENANT`")
    return entries, file.status.st_mode


def _parse(entries: Mapping[str, Node], config: RouterConfig) -> dict[str, Caller]:
    """Return callers by digest. Errors give the field and line but never the value, which may be a misplaced key."""
    if len(entries) > MAX_KEYS:
        hint = f"in {config.api_keys_file}"
        raise InvalidRequest("api_keys_file", expected=f"at most {MAX_KEYS} keys", got=len(entries), hint=hint)
    callers: dict[str, Caller] = {}
    tenants: dict[str, tuple[Quota, Node]] = {}  # from the first entry of each
    defaults = {"max_sessions": config.tenant_max_sessions, "max_waiting": config.tenant_max_waiting}
    for number, (key, node) in enumerate(entries.items(), start=1):
        try:
            entry = parse_entry(node, defaults)
            rate = RateLimit(entry.requests_per_minute, entry.tokens_per_minute)
            own_quota = quota_with_model_ids(entry.quota(), config.model_aliases)
            caller = Caller(entry.tenant, entry.admin, own_quota, rate, _key_digest(key, node, entry.tenant))
            if callers.setdefault(caller.key_id, caller) != caller:
                raise InvalidRequest("key", expected="each key once", got=Described("a duplicate key"))
            quota, first = tenants.setdefault(entry.tenant, (caller.quota, node))
            if quota != caller.quota:
                names = entry.quota_differences(parse_entry(first, defaults))
                expected = f"the {' and '.join(names)} that its tenant has on line {first.line}"
                raise InvalidRequest(names[0], expected=expected, got=Described("other limits"))
        except InvalidRequest as error:
            hint = f"{error.hint} in {node.along([error.field])[-1].location}".lstrip()
            where = f"api_keys_file, entry {number}"
            raise error.renamed(where).with_hint(hint) from None
    return callers | _separate_default_keys(callers)


def _separate_default_keys(callers: Mapping[str, Caller]) -> dict[str, Caller]:
    """A cache hit confirms a guess of a prompt, so only keys that the operator has grouped under a name may share."""
    keys = [digest for digest, caller in callers.items() if caller.tenant == DEFAULT_TENANT]
    return {digest: replace(callers[digest], has_private_cache=True) for digest in keys} if len(keys) > 1 else {}


def _key_digest(key: str, node: Node, tenant: str) -> str:
    try:
        key = expand_variables(key)
    except KeyError:
        raise InvalidRequest("key", expected="a variable that is set", got=Described("an unset one")) from None
    if not isinstance(node.value, dict) and looks_reversed(key, tenant):
        hint = "if the order is right, write KEY: {tenant: TENANT}; otherwise swap them"
        raise InvalidRequest("key", expected="KEY: TENANT", got=Described("what looks like TENANT: KEY"), hint=hint)
    if hashed := _HASHED.fullmatch(key):
        return hashed.group(1)
    if is_placeholder(key):
        raise InvalidRequest("key", expected="a key or ${NAME}", got=Described("a placeholder that was not replaced"))
    if not _KEY.fullmatch(key) or key.startswith("sha256:"):
        expected = "a key of 8 to 512 printable characters, or sha256: and 64 hexadecimal digits"
        raise InvalidRequest("key", expected=expected, got=Described("an invalid key"), hint=ORDER_HINT)
    return _digest(key)
