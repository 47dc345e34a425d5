"""The ids that the HTTP API derives from a request's id."""

import hashlib
import re
import secrets

CHAT_PREFIX = "chatcmpl-"
COMPLETION_PREFIX = "cmpl-"
RESPONSE_PREFIX = "resp_"
MESSAGE_PREFIX = "msg_"
CONTINUATION_SUFFIX = "c"  # ends the id of an output item that continues the last message of its input
MAX_ID_CHARS = 128
ID_CHARACTERS = "A-Za-z0-9._:-"  # safe in headers, logs and file names

_NONCE = "(?:[0-9a-f]+~)?"
_NONCE_BYTES = 8
_DIGEST_CHARS = 16
_RESPONSE_ID = re.compile(f"(?:{CHAT_PREFIX}|{COMPLETION_PREFIX}|{RESPONSE_PREFIX}|{MESSAGE_PREFIX}){_NONCE}(.+)")
_OUTPUT_ITEM_ID = re.compile(rf"(?:msg|rs|fc|ctc)_({_NONCE}(.+))_\d+({CONTINUATION_SUFFIX})?")  # of the Responses API
_WITH_NONCE = re.compile(f"[a-z]+[-_][0-9a-f]{{{2 * _NONCE_BYTES}}}~")
_UNSAFE = re.compile(f"[^{ID_CHARACTERS}]")


def safe_request_id(given: str) -> str:
    """Return an id as it is recorded. Gateways add ids of any form, which their callers cannot change."""
    safe = _UNSAFE.sub("_", given)
    if len(safe) <= MAX_ID_CHARS:
        return safe
    digest = hashlib.sha256(safe.encode()).hexdigest()[:_DIGEST_CHARS]
    return f"{safe[: MAX_ID_CHARS - _DIGEST_CHARS - 1]}-{digest}"


def new_nonce() -> str:
    """Return what goes between a response's prefix and a request id that a client chose, and may choose again."""
    return f"{secrets.token_hex(_NONCE_BYTES)}~"


def has_nonce(response_id: str) -> bool:
    return bool(_WITH_NONCE.match(response_id))


def response_id_of_item(item_id: str) -> str:
    """Return the id of the response that has this output item, or an empty string if no response can have it."""
    match = _OUTPUT_ITEM_ID.fullmatch(item_id)
    return RESPONSE_PREFIX + match[1] if match else ""


def is_continuation(item_id: object) -> bool:
    match = _OUTPUT_ITEM_ID.fullmatch(item_id) if isinstance(item_id, str) else None
    return bool(match and match[3])


def possible_request_ids(seen_id: str) -> tuple[str, ...]:
    """The id itself comes first, because a client may choose a request id that looks like a derived one."""
    ids = [seen_id]
    if response := _RESPONSE_ID.fullmatch(seen_id):
        ids.append(response[1])
    if item := _OUTPUT_ITEM_ID.fullmatch(seen_id):
        ids.append(item[2])
    return tuple(dict.fromkeys([*ids, safe_request_id(seen_id)]))
