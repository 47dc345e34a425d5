"""The API keys that a local cluster is given directly, instead of in a keys file."""

import hashlib
import re
from collections.abc import Iterable

import yaml

from paceline.common.types.errors import Described, InvalidRequest
from paceline.common.types.requests import DEFAULT_TENANT

_VALID_IN_HEADER = re.compile(r"[!-~]{1,512}")


def check_key(key: str) -> None:
    if not _VALID_IN_HEADER.fullmatch(key):
        expected = "1 to 512 printable ASCII characters without spaces"
        raise InvalidRequest("--api-key", expected=expected, got=Described("an invalid key" if key else "an empty key"))


def keys_file_text(keys: Iterable[str]) -> str:
    """Give each key the rights that every caller has without keys. The file holds only their digests."""
    digests = (hashlib.sha256(key.encode()).hexdigest() for key in keys)
    return yaml.safe_dump({f"sha256:{digest}": {"tenant": DEFAULT_TENANT, "admin": True} for digest in digests})
