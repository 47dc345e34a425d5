"""Keeps responses, so that later requests can refer to them by ``previous_response_id`` and ``item_reference``.

A response has two entries of JSON: its output items, and everything else with all the input that led to it. A client
that refers only to items thus never loads a whole conversation, and a chain of responses has no link that could expire.

Only the API key that made a response can read it, because ids can be guessed, and appear in traces and logs.
"""

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from paceline.config.router import RouterConfig
from paceline.router.http.body import MAX_BODY_BYTES, MAX_BODY_BYTES_WITH_MEDIA
from paceline.router.http.responses.history import Item, locate_items
from paceline.router.http.responses.stores import MemoryStore, RedisStore, Store
from paceline.router.request_warnings import Warnings
from paceline.router.shared_state import former_redis_url
from paceline.router.tenants.auth import Caller
from paceline.router.validation import check_count
from paceline.runtime.http.large_json import dump_pieces
from paceline.runtime.threads.offload import offload
from paceline.types.errors import Described, InvalidRequest, NotFound, Overloaded, Unavailable, quoted
from paceline.types.response_ids import RESPONSE_PREFIX, response_id_of_item, unique_response_prefix

_MAX_SHARE = 4  # one conversation may take this fraction of the memory
_REMEDY = (
    "send the whole conversation with `store: false`; in Vercel's AI SDK, set providerOptions: {openai: {store: false}}"
)


@dataclass(frozen=True, slots=True)
class Recalled:
    body: Mapping[str, Any]  # with items in place of references
    history: Sequence[Item] = ()  # the input and output of the previous response

    @property
    def items(self) -> list[Item]:
        return list(locate_items(self.body.get("input"), self.history).values())


class Conversations:
    def __init__(self, config: RouterConfig) -> None:
        settings = config.response_store
        self._config = config
        self._max_bytes = min(settings.memory_bytes // _MAX_SHARE, MAX_BODY_BYTES_WITH_MEDIA)
        self._store: Store = MemoryStore(settings.memory_bytes, settings.ttl_s)
        if settings.shared:
            self._store = RedisStore(former_redis_url(config), config.registry.name, settings.ttl_s)

    def keeps(self, tenant: str) -> bool:
        return bool(self._max_bytes) and self._config.content_of(tenant) != "hashes"

    async def id_prefix(self, tenant: str, chosen_request_id: str) -> str:
        """Tracing passes one request id to many calls, whose responses must not replace each other."""
        with suppress(Unavailable):
            if await self._store.claim(tenant, f"id/{chosen_request_id}"):
                return RESPONSE_PREFIX
        return unique_response_prefix()

    async def keep(self, caller: Caller, recalled: Recalled, response: Item, warnings: Warnings) -> bool:
        """Store a response and return True, or add a warning."""
        try:
            entries = await offload(caller.tenant, partial(_entries, recalled, response))
            if sum(map(len, entries.values())) <= self._max_bytes:
                await self._store.write(caller.tenant, {_owned(caller, key): data for key, data in entries.items()})
                return True
            reason = f"the conversation exceeds {self._max_bytes} bytes"
        except (Overloaded, Unavailable) as error:
            reason = str(error)
        warnings.add("not_stored", "store", f"No later request can refer to this response, because {reason}.")
        return False

    async def recall(self, caller: Caller, body: Mapping[str, Any]) -> Recalled:
        """Raises InvalidRequest if the caller has no response that the body refers to."""
        if isinstance(items := body.get("input"), list):
            check_count("input", len(items))
            body = {**body, "input": await self._dereference(caller, items)}
        if (previous_id := body.get("previous_response_id")) is None:
            return Recalled(body)
        if not isinstance(previous_id, str):
            raise InvalidRequest("previous_response_id", expected="a string", got=previous_id, code="invalid_type")
        if (previous := await self._load(caller, previous_id)) is None:
            raise self._miss(caller.tenant, "previous_response_id", previous_id, "previous_response_not_found")
        return Recalled(body, [*previous["input"], *previous["output"]])

    async def get(self, caller: Caller, response_id: str) -> dict[str, Any]:
        if (response := await self._load(caller, response_id)) is None:
            raise NotFound(self._why_missing(caller.tenant, response_id))
        del response["input"]
        return response

    async def delete(self, caller: Caller, response_id: str) -> None:
        keys = _keys(response_id)
        if not any(await self._read(caller, keys)):
            raise NotFound(self._why_missing(caller.tenant, response_id))
        await self._store.delete(caller.tenant, [*keys, *(_owned(caller, key) for key in keys)])

    async def close(self) -> None:
        await self._store.close()

    async def _read(self, caller: Caller, keys: Sequence[str]) -> Sequence[bytes | None]:
        if not self.keeps(caller.tenant):
            return [None] * len(keys)
        own = await self._store.read(caller.tenant, [_owned(caller, key) for key in keys])
        if not caller.key_id or None not in own:
            return own
        unowned = await self._store.read(caller.tenant, keys)  # 0.6.0 stored responses for the whole tenant
        return [first or second for first, second in zip(own, unowned, strict=True)]

    async def _load(self, caller: Caller, response_id: str) -> dict[str, Any] | None:
        rest, output = await self._read(caller, _keys(response_id))
        if rest is None or output is None:
            return None
        return await offload(
            caller.tenant, lambda: {**json.loads(rest), "output": json.loads(output)}, num_bytes=len(rest) + len(output)
        )

    async def _dereference(self, caller: Caller, items: list[Any]) -> list[Any]:
        references = {index: str(item.get("id")) for index, item in enumerate(items) if _is_reference(item)}
        if not references:
            return items
        keys = list({_output_key(response_id_of_item(item_id)) for item_id in references.values()})
        outputs = list(filter(None, await self._read(caller, keys)))
        known = await offload(caller.tenant, partial(_items_by_id, outputs), num_bytes=sum(map(len, outputs)))
        seen = {str(item.get("id")) for item in items if isinstance(item, dict) and not _is_reference(item)}
        items = items.copy()
        num_chars = 0
        for index, item_id in references.items():
            if item_id not in known:
                raise self._miss(caller.tenant, f"input.{index}.id", item_id, "item_not_found")
            if item_id in seen:
                problem = f"the input has the item {quoted(item_id)} more than once"
                raise InvalidRequest(f"input.{index}.id", problem=problem, hint="send each item once")
            seen.add(item_id)
            items[index], size = known[item_id]
            num_chars += size
        if num_chars > MAX_BODY_BYTES:  # a small body could otherwise stand for thousands of long items
            expected = f"references to at most {MAX_BODY_BYTES} characters"
            raise InvalidRequest("input", expected=expected, got=Described("more"))
        return items

    def _miss(self, tenant: str, field: str, missing_id: str, code: str) -> InvalidRequest:
        return InvalidRequest(field, problem=self._why_missing(tenant, missing_id), hint=_REMEDY, code=code)

    def _why_missing(self, tenant: str, missing_id: str) -> str:
        if not self.keeps(tenant):
            cause = "this server stores none of your responses"
        elif self._config.response_store.shared:
            cause = "it has expired, or was not stored with this API key"
        else:
            cause = (
                "it has expired, was not stored with this API key, or is on another router "
                "(see router.response_store.shared)"
            )
        return f"{quoted(missing_id)} was not found: {cause}"


def has_references(body: Mapping[str, Any]) -> bool:
    """Whether the body needs ``Conversations.recall`` before it can be parsed."""
    items = body.get("input")
    return body.get("previous_response_id") is not None or (isinstance(items, list) and any(map(_is_reference, items)))


def _owned(caller: Caller, key: str) -> str:
    return f"{caller.key_id}/{key}" if caller.key_id else key


def _keys(response_id: str) -> tuple[str, str]:
    return f"rest/{response_id}", _output_key(response_id)


def _output_key(response_id: str) -> str:
    return f"output/{response_id}"


def _is_reference(item: object) -> bool:
    """Whether an input item is an ``item_reference``. Clients may send one with only its ``id``."""
    if not isinstance(item, dict):
        return False
    return item.get("type") == "item_reference" or (not item.get("type") and item.keys() - {"type"} == {"id"})


def _items_by_id(outputs: Sequence[bytes]) -> dict[str, tuple[Item, int]]:
    """Map the id of each stored output item to the item and its number of characters."""
    return {item["id"]: (item, _text_length(item)) for output in outputs for item in json.loads(output)}


def _text_length(item: Item) -> int:
    payload = item.get("arguments") or item.get("input") or ""
    return len(payload) + sum(len(part["text"]) for part in item.get("content", ()))


def _entries(recalled: Recalled, response: Item) -> dict[str, bytes]:
    rest = {**response, "output": [], "input": _with_media_as_text(recalled.items)}
    values = zip(_keys(response["id"]), (rest, response["output"]), strict=True)
    return {key: b"".join(dump_pieces(value)) for key, value in values}


def _with_media_as_text(value: object) -> object:
    """Convert base64 media back to strings. In a large body, ``text.media`` has left them as bytes."""
    if isinstance(value, bytes | memoryview):
        return str(value, errors="replace")
    if isinstance(value, dict):
        return {key: _with_media_as_text(item) for key, item in value.items()}
    return list(map(_with_media_as_text, value)) if isinstance(value, list) else value
