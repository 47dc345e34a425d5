"""Answers and charges a request once, however often it is sent with the same ``Idempotency-Key``.

A request claims its key with a record that holds no text, and renews that claim while it runs. If it is not charged,
it frees the key. Otherwise the record stays, and names the answer, which is stored apart and may be displaced sooner.
"""

import asyncio
import hashlib
import json
import secrets
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import astuple, dataclass, replace
from functools import partial
from typing import Any

from starlette.responses import Response

from paceline.common.runtime.threads.offload import offload
from paceline.common.types.errors import Conflict, Described, InvalidRequest, Overloaded, Unavailable
from paceline.router.http.storage.packing import Packed, unpack
from paceline.router.http.storage.service import Retried, Storage
from paceline.router.http.storage.store import ALL_LINKS, entry_name
from paceline.router.tenants.auth import Caller

REPLAYED_HEADER = "idempotent-replayed"
MAX_KEY_CHARS = 255
MAX_ANSWER_BYTES = 8 << 20
LEASE_S = 30.0  # a claim that is not renewed for this long is that of a router that has died
RENEWALS_PER_LEASE = 6
RETRY_AFTER_S = 2.0
OUTCOME_WAIT_S = 2.0  # until the outcome is written, a repeated request is told to retry
_HEADERS = ("idempotency-key", "x-idempotency-key")


class Replay(Exception):
    """Ends the handling of a request that has been answered before."""

    def __init__(self, response: Response) -> None:
        self.response = response


@dataclass(frozen=True, slots=True)
class _Record:
    fingerprint: str  # of the endpoint and the body
    attempt: str  # random, so that a request changes only its own record
    response_id: str = ""  # once it has ended and been charged

    def encode(self) -> bytes:
        return json.dumps(astuple(self), separators=(",", ":")).encode()


def idempotency_key(headers: Mapping[str, str]) -> str:
    """Return the key, or "" if there is none. Raises InvalidRequest."""
    key = next(filter(None, map(headers.get, _HEADERS)), "")
    if len(key) > MAX_KEY_CHARS:
        got = Described(f"{len(key)} characters")
        raise InvalidRequest("Idempotency-Key", expected=f"at most {MAX_KEY_CHARS} characters", got=got)
    return key


def answer_name(caller: Caller, response_id: str) -> bytes:
    return entry_name(caller.key_id, response_id)


class Attempt:
    """One request with an idempotency key. Call ``inspect``, ``claim`` and, whatever that did, ``end``."""

    def __init__(self, storage: Storage, caller: Caller, key: str, lease_s: float = LEASE_S) -> None:
        self.keeps_answer = storage.keeps_text(caller.tenant)
        self.response_id = ""
        self._storage = storage
        self._caller = caller
        self._key = key
        self._lease_s = lease_s
        self._space = storage.keys_of(caller.tenant)
        self._swap = partial(storage.keys.swap, self._space, entry_name(caller.key_id, key))
        self._record = _Record("", secrets.token_hex(8))
        self._may_hold_key = False
        self._renewals: asyncio.Task[None] | None = None
        self._ended = asyncio.Event()
        self._outcome: Retried | None = None
        self._pieces: list[bytes] = []
        self._room_bytes = min(MAX_ANSWER_BYTES, storage.answers_of(caller.tenant).max_bytes)
        self._headers: Mapping[str, str] | None = None  # once the answer is complete

    def inspect(self, endpoint: str, body: Mapping[str, Any]) -> None:
        """It may run in any thread. The fingerprint includes the key, so the store's reader cannot test guesses."""
        text = json.dumps([self._key, endpoint, body], sort_keys=True, default=_digest)
        self._record = replace(self._record, fingerprint=_digest(text.encode()))
        self.keeps_answer &= body.get("store") is not False

    async def claim(self) -> None:
        """Raises Replay or Conflict if the key has been used, and Unavailable if the store cannot tell."""
        own = self._record.encode()
        self._may_hold_key = True  # a call that times out may still take effect
        found = await self._swap(own, own)
        if found and found.idle_s > self._lease_s and not _decode(found.data).response_id:
            found = await self._swap(found.data, own)
        if found is not None:
            self._may_hold_key = False
            raise await self._outcome_of(_decode(found.data))
        self._storage.keep_swept(self._storage.keys, self._space)
        self._renewals = self._storage.start(self._renew())

    def record(self, piece: bytes) -> None:
        """Note the next bytes of the answer's body."""
        if self.keeps_answer:
            self._pieces.append(piece)
            self._room_bytes -= len(piece)
            if self._room_bytes < 0:
                self.keeps_answer = False
                self._pieces.clear()

    def complete(self, headers: Mapping[str, str]) -> None:
        """Note that the recorded answer is whole."""
        self._headers = headers

    def end(self, *, is_charged: bool) -> None:
        """Begin to write the outcome. Only the first call counts."""
        if not self._may_hold_key:
            return
        self._may_hold_key = False
        self._ended.set()
        if self._renewals is None:  # the claim failed; retries of these would pile up during an outage
            self._storage.start(self._try_to_free())
        else:
            self._outcome = Retried(self._storage, partial(self._write_outcome, is_charged))

    async def settle(self, *, is_charged: bool) -> None:
        """End the attempt and wait briefly until its outcome is stored, since the client may retry at once."""
        self.end(is_charged=is_charged)
        if self._outcome is not None:
            await self._outcome.wait(OUTCOME_WAIT_S)

    async def _try_to_free(self) -> None:
        with suppress(Unavailable):
            await self._swap(self._record.encode(), b"")

    async def _renew(self) -> None:
        own = self._record.encode()
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._lease_s / RENEWALS_PER_LEASE):
                    await self._ended.wait()
                return
            with suppress(Unavailable):
                await self._swap(own, own)

    async def _write_outcome(self, is_charged: bool) -> None:
        assert self._renewals is not None
        await self._renewals  # a late renewal would claim a freed key again
        if self.keeps_answer and self._headers is not None:
            with suppress(Overloaded, Unavailable):  # without it, a repeated request gets status 409
                packed = await offload(self._caller.tenant, self._pack, num_bytes=sum(map(len, self._pieces)))
                await self._storage.write(self._storage.answers_of(self._caller.tenant), packed)
        ended = replace(self._record, response_id=self.response_id).encode() if is_charged else b""
        await self._swap(self._record.encode(), ended)

    def _pack(self) -> Packed:
        answer = {"headers": self._headers, "body": b"".join(self._pieces).decode()}
        return Packed(answer_name(self._caller, self.response_id), answer, (), self._caller.key_id)

    async def _outcome_of(self, first: _Record) -> Exception:
        if first.fingerprint != self._record.fingerprint:
            problem = "it was used for another request; send a new key with each different request"
            return _conflict(problem, "idempotency_key_reused")
        if not first.response_id:
            problem = "the first request with it is still running; retry to get its answer"
            return _conflict(problem, "idempotency_key_in_use", RETRY_AFTER_S)
        tenant, name = self._caller.tenant, answer_name(self._caller, first.response_id)
        space = self._storage.answers_of(tenant)
        if self.keeps_answer and (nodes := await self._storage.texts.read(space, [name], ALL_LINKS)):
            return Replay(await offload(tenant, partial(_replayed, name, nodes)))
        problem = (
            f"the first request with it, {first.response_id}, was charged, and its answer is not stored: it was "
            "interrupted, too long, displaced or deleted, or its text may not be kept; send a new key to generate again"
        )
        return _conflict(problem, "idempotency_key_spent")


def _replayed(name: bytes, nodes: Mapping[bytes, bytes]) -> Response:
    answer = unpack(name, nodes)
    return Response(answer["body"], headers=answer["headers"] | {REPLAYED_HEADER: "true"})


def _conflict(problem: str, code: str, retry_after_s: float | None = None) -> Conflict:
    return Conflict(f"Idempotency-Key: {problem}", code=code, retry_after_s=retry_after_s)


def _decode(data: bytes) -> _Record:
    return _Record(*json.loads(data))


def _digest(data: bytes | memoryview) -> str:
    return hashlib.blake2b(data, digest_size=16).hexdigest()
