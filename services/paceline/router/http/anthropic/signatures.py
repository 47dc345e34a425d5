"""Signatures of thinking blocks. Clients send back only signed blocks, but nothing here is secret or authenticated."""

import base64
import hashlib

from paceline.common.types.errors import InvalidRequest

_CARRIES_TEXT = "paceline0001"  # itself valid base64, since some clients decode signatures


def sign(thinking: str, *, omitted: bool) -> str:
    """The signature of an omitted block carries its text, so that a tool loop keeps its reasoning."""
    data = thinking.encode()
    return _CARRIES_TEXT + base64.b64encode(data).decode() if omitted else hashlib.sha256(data).hexdigest()


def omitted_thinking(signature: object, field: str) -> str:
    """Return the text that a signature carries, if any. Raises InvalidRequest if it is damaged."""
    if not isinstance(signature, str) or not signature.startswith(_CARRIES_TEXT):
        return ""
    try:
        return base64.b64decode(signature.removeprefix(_CARRIES_TEXT), validate=True).decode()
    except ValueError:
        raise InvalidRequest(field, expected="the signature as it was received", got=signature) from None
