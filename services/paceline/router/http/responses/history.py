"""Joins the items of a previous response to a request's own, so that the model reads each of them once."""

import json
from collections.abc import Mapping, Sequence
from typing import Any

from paceline.common.types.errors import InvalidRequest
from paceline.common.types.response_ids import response_id_of_item
from paceline.router.validation import check_count, missing

Item = Mapping[str, Any]
Located = dict[str, Item]  # items by their paths


def locate_items(value: object, history: Sequence[Item]) -> Located:
    """Return the items of the previous response and then the new ones of ``input``, by their paths."""
    located = {f"previous_response_id.{index}": item for index, item in enumerate(history)}
    if isinstance(value, str):
        return located | {"input": {"role": "user", "content": value}}
    if history and not value:
        return located
    if value is None:
        raise missing("input")
    if not isinstance(value, list) or not value:
        raise InvalidRequest("input", expected="a string or a non-empty list of items", got=value)
    check_count("input", len(history) + len(value))
    given = {f"input.{index}": item for index, item in enumerate(value)}
    for field, item in given.items():
        if not isinstance(item, dict):
            raise InvalidRequest(field, expected="an input item", got=item)
    return located | (_without_repeated(given, history) if history else given)


def _without_repeated(given: Located, history: Sequence[Item]) -> Located:
    """Some clients send the conversation again, although they name the previous response.

    Only output items show this, by their ids. An input item counts as repeated if such an item follows it, since a user
    may well say the same thing twice.
    """
    outputs = {key: item for item in history if response_id_of_item(str(item.get("id"))) for key in _identities(item)}
    known = set(map(_substance, history))
    new: Located = {}
    is_replay = False
    for field, item in reversed(given.items()):
        stored = next((outputs[key] for key in _identities(item) if key in outputs), None)
        if stored is None:
            if not (is_replay and _substance(item) in known):
                new[field] = item
        elif stored["type"] == "message" and _substance(stored) != _substance(item):
            problem = "the previous response's conversation has this item, with another text"
            raise InvalidRequest(f"{field}.id", problem=problem, hint="leave out previous_response_id to replace it")
        else:
            is_replay = True
    return dict(reversed(new.items()))


def _identities(item: Item) -> list[tuple[str, str]]:
    """A client may return a call without the item's id."""
    names = ("id", "call_id") if str(item.get("type")).endswith("_call") else ("id",)
    return [(name, item[name]) for name in names if isinstance(item.get(name), str)]


def _substance(item: Item) -> str:
    """Return what an item says, whichever of the equivalent forms it has. Media count by their type alone."""
    content = item.get("content") or item.get("output")
    parts = content if isinstance(content, list) else [content]
    texts = [part.get("text", part.get("type")) if isinstance(part, dict) else part for part in parts]
    return json.dumps([item.get("type") or "message", item.get("role"), item.get("call_id"), texts], default=str)
