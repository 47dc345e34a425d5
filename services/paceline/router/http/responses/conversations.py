"""Keeps responses, so that later requests can refer to them by ``previous_response_id`` and ``item_reference``.

Each response is an entry with its whole conversation, whose parts it shares with the other turns (``packing``). So a
response can be read in one step, and deleting or losing one turn breaks no other.

Only the API key that made a response can read it, because ids appear in traces and logs.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import IntEnum
from typing import Any

from paceline.common.config.router import RouterConfig
from paceline.common.runtime.threads.offload import offload
from paceline.common.types.errors import Described, InvalidRequest, NotFound, Unavailable, quoted
from paceline.common.types.response_ids import response_id_of_item
from paceline.router.http.body import MAX_BODY_BYTES, MAX_BODY_BYTES_WITH_MEDIA
from paceline.router.http.idempotency import answer_name
from paceline.router.http.responses.former import FormerResponses
from paceline.router.http.responses.history import Item, locate_items
from paceline.router.http.storage.packing import Packed, unpack
from paceline.router.http.storage.redis import OUTAGE_WAIT_S
from paceline.router.http.storage.service import Retried, Storage
from paceline.router.http.storage.store import ALL_LINKS, entry_name
from paceline.router.request_warnings import Warnings
from paceline.router.tenants.auth import Caller
from paceline.router.validation import check_count

_MAX_SHARE = 4  # one conversation may take this fraction of its tenant's limit
_SHARED_FIELDS = ("output", "input", "tools", "text", "metadata")  # other turns repeat them
_TYPICAL_COMPRESSION = 4
_REMEDY = (
    "send the whole conversation with `store: false`; in Vercel's AI SDK, set providerOptions: {openai: {store: false}}"
)


class _Extent(IntEnum):
    """How many links of an entry are read."""

    OUTPUT = 1
    ITEMS = 2
    ALL = ALL_LINKS


@dataclass(frozen=True, slots=True)
class Recalled:
    body: Mapping[str, Any]  # with items in place of references
    history: Sequence[Item] = ()  # the input and output of the previous response

    @property
    def items(self) -> list[Item]:
        return list(locate_items(self.body.get("input"), self.history).values())


class Conversations:
    def __init__(self, config: RouterConfig, outage_wait_s: float = OUTAGE_WAIT_S) -> None:
        self.storage = Storage(config, outage_wait_s)
        self._outage_wait_s = outage_wait_s
        self._config = config
        self._former = FormerResponses(config)
        self._max_bytes = min(self.storage.tenant_bytes // _MAX_SHARE, MAX_BODY_BYTES_WITH_MEDIA)

    async def admit(self, caller: Caller, recalled: Recalled) -> bool:
        """Return whether the response is to be stored. Raises Unavailable if it is, and cannot be."""
        if recalled.body.get("store") is False or not self.storage.keeps_text(caller.tenant):
            with suppress(Unavailable):
                await self._renew_turns(caller, recalled.history)
            return False
        try:  # the write renews the earlier turns, which keeps that work from delaying the first token
            await self.storage.texts.renew(self.storage.responses_of(caller.tenant), (), needs_room=True)
        except Unavailable as error:
            raise Unavailable(f"the response cannot be stored: {error}; retry, or send `store: false`") from None
        return True

    async def keep(self, caller: Caller, recalled: Recalled, response: Item, warnings: Warnings) -> bool:
        """Store a response and return True, or add a warning."""
        response = dict(response)  # the caller changes it if the wait ends first
        packed: Packed | None = None
        turns: Collection[bytes] = ()

        def pack() -> tuple[Packed, Collection[bytes]]:
            items = recalled.items
            name = _name(caller, response["id"])
            return Packed(name, {**response, "input": items}, _SHARED_FIELDS, caller.key_id), _turns(caller, items)

        async def write() -> None:
            nonlocal packed, turns
            if packed is None:
                packed, turns = await offload(caller.tenant, pack)
            if packed.num_bytes <= self._max_bytes:
                await self.storage.write(self.storage.responses_of(caller.tenant), packed, turns)

        writing = Retried(self.storage, write)
        await writing.wait(self._outage_wait_s)
        if packed is not None and packed.num_bytes > self._max_bytes:
            message = f"No later request can refer to this response: the conversation exceeds {self._max_bytes} bytes."
        elif writing.failure:
            message = f"This response is not stored yet, and may never be: {writing.failure}."
        else:
            return True
        warnings.add("not_stored", "store", message)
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
        if (previous := (await self._load(caller, [previous_id], _Extent.ITEMS)).get(previous_id)) is None:
            raise self._miss(caller.tenant, "previous_response_id", previous_id, "previous_response_not_found")
        return Recalled(body, [*previous["input"], *previous["output"]])

    async def get(self, caller: Caller, response_id: str) -> dict[str, Any]:
        if (response := (await self._load(caller, [response_id], _Extent.ALL)).get(response_id)) is None:
            raise NotFound(self._why_missing(caller.tenant, response_id))
        await self._renew_turns(caller, response.pop("input"))
        return response

    async def get_input(self, caller: Caller, response_id: str) -> Sequence[Item]:
        """Return the items that the model read, which include those of earlier turns."""
        if (response := (await self._load(caller, [response_id], _Extent.ITEMS)).get(response_id)) is None:
            raise NotFound(self._why_missing(caller.tenant, response_id))
        items: Sequence[Item] = response["input"]
        return items

    async def delete(self, caller: Caller, response_id: str) -> None:
        """The response's items stay in the store for as long as a later turn has them in its input."""
        storage, tenant = self.storage, caller.tenant
        space, name = storage.responses_of(tenant), _name(caller, response_id)
        # Read first: a delete that is retried after a lost reply would find nothing.
        existed = name in await storage.texts.read(space, [name], num_links=0)
        await storage.texts.delete(storage.answers_of(tenant), answer_name(caller, response_id))
        await storage.texts.delete(space, name)
        if not (existed or await self._former.delete(tenant, response_id)):
            raise NotFound(self._why_missing(tenant, response_id))

    async def close(self) -> None:
        await self.storage.close()
        await self._former.close()

    async def _renew_turns(self, caller: Caller, items: Iterable[Item]) -> None:
        if names := _turns(caller, items):
            await self.storage.texts.renew(self.storage.responses_of(caller.tenant), names, needs_room=False)

    async def _load(self, caller: Caller, ids: Collection[str], extent: _Extent) -> dict[str, dict[str, Any]]:
        """Return the responses that exist, by id."""
        tenant = caller.tenant
        if not self.storage.keeps_text(tenant):
            return {}
        names = {_name(caller, one): one for one in ids}
        nodes = await self.storage.texts.read(self.storage.responses_of(tenant), list(names), extent)
        found = await offload(
            tenant,
            lambda: {one: unpack(name, nodes, extent) for name, one in names.items() if name in nodes},
            num_bytes=_TYPICAL_COMPRESSION * sum(map(len, nodes.values())),
        )
        others = [one for one in ids if one not in found]
        return found | await self._former.read(tenant, others, only_output=extent is _Extent.OUTPUT)

    async def _dereference(self, caller: Caller, items: list[Any]) -> list[Any]:
        references = {index: str(item.get("id")) for index, item in enumerate(items) if _is_reference(item)}
        if not references:
            return items
        responses = await self._load(caller, set(map(response_id_of_item, references.values())), _Extent.OUTPUT)
        known = {item["id"]: item for response in responses.values() for item in response["output"]}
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
            items[index] = known[item_id]
            num_chars += _text_length(items[index])
        if num_chars > MAX_BODY_BYTES:  # a small body could otherwise stand for thousands of long items
            expected = f"references to at most {MAX_BODY_BYTES} characters"
            raise InvalidRequest("input", expected=expected, got=Described("more"))
        return items

    def _miss(self, tenant: str, field: str, missing_id: str, code: str) -> InvalidRequest:
        return InvalidRequest(field, problem=self._why_missing(tenant, missing_id), hint=_REMEDY, code=code)

    def _why_missing(self, tenant: str, missing_id: str) -> str:
        if self.storage.keeps_text(tenant):
            restart = "" if self._config.state_redis else " lost in a restart of the router,"
            cause = (
                f"it has expired, or was deleted, displaced by its tenant's newer responses,{restart} "
                "or not stored with this API key"
            )
        else:
            cause = "this server stores none of your responses"
        return f"{quoted(missing_id)} was not found: {cause}"


def has_references(body: Mapping[str, Any]) -> bool:
    """Whether the body needs ``Conversations.recall`` before it can be parsed."""
    items = body.get("input")
    return body.get("previous_response_id") is not None or (isinstance(items, list) and any(map(_is_reference, items)))


def _name(caller: Caller, response_id: str) -> bytes:
    return entry_name(caller.key_id, response_id)


def _turns(caller: Caller, items: Iterable[Item]) -> list[bytes]:
    """Return the names of the responses whose output is among the items, in order."""
    ids = dict.fromkeys(response_id_of_item(item["id"]) for item in items if isinstance(item.get("id"), str))
    return [_name(caller, one) for one in ids if one]


def _is_reference(item: object) -> bool:
    """Whether an input item is an ``item_reference``. Clients may send one with only its ``id``."""
    if not isinstance(item, dict):
        return False
    return item.get("type") == "item_reference" or (not item.get("type") and item.keys() - {"type"} == {"id"})


def _text_length(item: Item) -> int:
    payload = item.get("arguments") or item.get("input") or ""
    return len(payload) + sum(len(part["text"]) for part in item.get("content", ()))
