"""Lists the input of a stored response, as ``GET /v1/responses/{id}/input_items`` does."""

import hashlib
from collections.abc import Mapping, Sequence
from typing import Any

from paceline.common.types.errors import InvalidRequest
from paceline.router.http.responses.history import Item

DEFAULT_LIMIT, MAX_LIMIT = 20, 100
_DIGEST_CHARS = 16


def list_items(response_id: str, stored: Sequence[Item], query: Mapping[str, str]) -> dict[str, Any]:
    """Return a page of the items. Raises InvalidRequest for an invalid ``limit``, ``order`` or ``after``."""
    limit, order = query.get("limit", str(DEFAULT_LIMIT)), query.get("order", "desc")
    if limit not in map(str, range(1, MAX_LIMIT + 1)):
        raise InvalidRequest("limit", expected=f"a whole number, 1 to {MAX_LIMIT}", got=limit)
    if order not in {"asc", "desc"}:
        raise InvalidRequest("order", expected="asc or desc", got=order)
    by_id = _by_id(response_id, stored)
    ids = list(by_id if order == "asc" else reversed(by_id))
    if (after := query.get("after")) is not None:
        if after not in by_id:
            raise InvalidRequest("after", expected="the id of one of this response's input items", got=after)
        ids = ids[ids.index(after) + 1 :]
    page = ids[: int(limit)]
    return {
        "object": "list",
        "data": [_in_full(by_id[item_id]) | {"id": item_id} for item_id in page],
        "first_id": page[0] if page else None,
        "last_id": page[-1] if page else None,
        "has_more": len(ids) > len(page),
    }


def _by_id(response_id: str, items: Sequence[Item]) -> dict[str, Item]:
    """Index the items by id. Pagination needs unique ids, so a missing or duplicate one is replaced by a stable one."""
    prefix = f"in_{hashlib.sha256(response_id.encode()).hexdigest()[:_DIGEST_CHARS]}"
    by_id: dict[str, Item] = {}
    for index, item in enumerate(items):
        own = item.get("id")
        by_id[own if own and isinstance(own, str) and own not in by_id else f"{prefix}_{index}"] = item
    return by_id


def _in_full(item: Item) -> dict[str, Any]:
    """A request may leave out a message's type, and give its content as one string."""
    full = {"status": "completed", **item, "type": item.get("type") or "message"}
    if full["type"] == "message" and isinstance(text := item.get("content"), str):
        is_output = item.get("role") == "assistant"
        part = {"type": "output_text", "annotations": []} if is_output else {"type": "input_text"}
        full["content"] = [{**part, "text": text}]
    return full
