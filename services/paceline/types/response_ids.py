"""The ids that the HTTP API derives from a request's id."""

from __future__ import annotations

import re

CHAT_PREFIX = "chatcmpl-"
COMPLETION_PREFIX = "cmpl-"
RESPONSE_PREFIX = "resp_"
MESSAGE_PREFIX = "msg_"

_RESPONSE_ID = re.compile(f"(?:{CHAT_PREFIX}|{COMPLETION_PREFIX}|{RESPONSE_PREFIX}|{MESSAGE_PREFIX})(.+)")
_OUTPUT_ITEM_ID = re.compile(r"(?:msg|rs|fc|ctc)_(.+)_\d+")  # of the Responses API


def possible_request_ids(seen_id: str) -> tuple[str, ...]:
    """The id itself comes first, because a client may choose a request id that looks like a derived one."""
    matches = (pattern.fullmatch(seen_id) for pattern in (_RESPONSE_ID, _OUTPUT_ITEM_ID))
    return seen_id, *(match[1] for match in matches if match)
