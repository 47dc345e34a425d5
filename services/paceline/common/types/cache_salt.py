"""Cache salts divide a tenant's cached data. Quotas and fair shares remain those of the tenant."""

import hashlib
import json

from paceline.common.types.errors import InvalidRequest

MAX_CACHE_SALT_CHARS = 1024


def digest_cache_salt(salt: str | None) -> str:
    """Return what stands for a client's salt beyond the frontends, since it is a secret. Empty if there is none."""
    if salt is None:
        return ""
    if not 0 < len(salt) <= MAX_CACHE_SALT_CHARS:
        raise InvalidRequest("cache_salt", expected=f"1 to {MAX_CACHE_SALT_CHARS} characters", got=len(salt))
    return hashlib.sha256(salt.encode(errors="surrogatepass")).hexdigest()


def cache_scope(tenant: str, cache_salt: str) -> str:
    """Name the sessions that may share cached data. No salt can lead into another tenant's scope."""
    return f"{tenant}\0{cache_salt}" if cache_salt else tenant


def tenant_of(scope: str) -> str:
    return scope.partition("\0")[0]


def narrow_scope(*identities: str) -> str:
    """Hash identities, such as an API key and an end user, into one salt. It is empty if all of them are."""
    return hashlib.sha256(json.dumps(identities).encode()).hexdigest() if any(identities) else ""
