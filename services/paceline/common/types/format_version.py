"""Version check shared by all stored formats."""

from collections.abc import Mapping
from typing import Any

from paceline.common.types.errors import InvalidRequest, kind_of

FORMAT_VERSION_KEY = "format_version"


def check_format_version(
    source: object, fields: Mapping[str, Any], supported: int, key: str = FORMAT_VERSION_KEY
) -> None:
    """Raise InvalidRequest, naming ``source`` and both versions, unless ``fields[key]`` is absent or supported.

    Call this before reading any other field, because a newer format may have changed them.
    """
    version = fields.get(key, supported)
    if isinstance(version, str) and version.isdecimal() and len(version) < 5:  # Keys files are parsed as strings.
        version = int(version)
    if type(version) is not int:  # The value is not quoted: in a keys file it could be a secret.
        raise InvalidRequest(f"{source}: {key}", expected=f"the integer {supported}", got=kind_of(version))
    if version != supported:
        hint = "this format is newer than this release reads; upgrade Paceline" if version > supported else ""
        raise InvalidRequest(str(source), expected=f"format version {supported}", got=version, hint=hint)
