"""Receipts tell the router that gets a resume how much of the response has been paid for.

A receipt is saved whenever a stream is charged, under a digest of everything that determines the output. It has a short
keyed hash of each prefix of the output, so a resume from any position can be checked, and the store learns no text.
Each stream's receipt can be redeemed once.
"""

from __future__ import annotations

import hashlib
import json
import secrets
from collections.abc import Sequence
from dataclasses import astuple, dataclass, replace
from functools import partial

from paceline.audit.records import hash_tokens, sampling_options
from paceline.audit.resumes import ResumeHistory
from paceline.router.rounds.session import SessionSpec
from paceline.router.tenants.receipt_stores import ReceiptStore
from paceline.runtime.offload import offload

_TAG_BYTES = 2  # per token; a wrong guess is billed as a new request
_WORK_BYTES_PER_TOKEN = 8  # hashing a token takes about as long as parsing this much


@dataclass(frozen=True, slots=True)
class _Stored:
    stream_id: str
    salt: str  # unknown to the client, as the session id is to the store
    history: ResumeHistory
    tags: bytes

    def encode(self) -> bytes:
        return json.dumps([self.stream_id, self.salt, *astuple(self.history)]).encode() + b"\n" + self.tags

    @classmethod
    def decode(cls, data: bytes) -> _Stored | None:
        header, _, tags = data.partition(b"\n")
        try:
            stream_id, salt, *counts = json.loads(header)
            return cls(
                bytes.fromhex(stream_id).hex(), bytes.fromhex(salt).hex(), ResumeHistory(*map(int, counts)), tags
            )
        except (ValueError, TypeError, OverflowError):  # not written by a router
            return None


class _PrefixTags:
    def __init__(self, salt: str, session_id: str) -> None:
        self.salt = salt
        self.tags = bytearray()
        self._hash = hashlib.blake2s(f"{salt} {session_id}".encode(), digest_size=_TAG_BYTES)

    def extend(self, tokens: Sequence[int]) -> None:
        update, digest, tags = self._hash.update, self._hash.digest, self.tags
        for token in tokens:
            update(token.to_bytes(4))
            tags += digest()


class Receipt:
    """The receipt of one stream. Append its tokens to ``output`` as they are delivered."""

    def __init__(self, store: ReceiptStore, model: str, spec: SessionSpec) -> None:
        options = sampling_options(spec.sampling)
        identity = [spec.tenant, spec.session_id, model, spec.choice, hash_tokens(spec.prompt), options]
        self.key = hashlib.sha256(json.dumps(identity, sort_keys=True).encode()).hexdigest()[:32]
        self.output: list[int] = []
        self._store = store
        self._spec = spec
        self._stream_id = secrets.token_hex(8)
        self._prefixes = _PrefixTags(secrets.token_hex(16), spec.session_id)
        self._resumed_at: int | None = None
        self._redeemed: _Stored | None = None
        self._num_tagged = 0  # of ``output``

    async def redeem(self) -> int | None:
        """Begin a resumed stream. Return how many output tokens are paid for, or None if it continues no response."""
        spec, position = self._spec, len(self._spec.committed)
        self._resumed_at = position
        stored = _Stored.decode(await self._store.get(self.key))
        if stored is not None:
            self._prefixes = _PrefixTags(stored.salt, spec.session_id)
        tag = partial(self._prefixes.extend, spec.committed)
        await offload(spec.tenant, tag, num_bytes=position * _WORK_BYTES_PER_TOKEN)
        if stored is None or position > spec.sampling.max_tokens or not stored.history.covers(position):
            return None
        # After a crash, the client has more tokens than the receipt. They are charged now.
        matches = stored.tags.startswith(self._prefixes.tags[: len(stored.tags)])
        if not (matches and await self._store.claim(f"{self.key}-{stored.stream_id}")):
            return None
        self._redeemed = stored
        return stored.history.paid_until

    def snapshot(self, *, ended: bool, completed: bool) -> bytes | None:
        """Return what to store under ``key`` now that the output so far has been charged, if anything."""
        earlier = self._redeemed
        if not self.output and earlier is None:
            return None
        self._prefixes.extend(self.output[self._num_tagged :])
        self._num_tagged = len(self.output)
        history, earlier_tags = (ResumeHistory(), b"") if earlier is None else (earlier.history, earlier.tags)
        if self.output or completed:
            history = history.after_stream(self._resumed_at, len(self.output))
            tags = bytes(self._prefixes.tags) + earlier_tags[len(self._prefixes.tags) :]
            return _Stored(self._stream_id, self._prefixes.salt, history, tags).encode()
        if not ended:  # otherwise nothing was delivered, so the client may send the same resume again
            history = replace(history, resumed_at=len(self._spec.committed))
        return _Stored(self._stream_id, self._prefixes.salt, history, earlier_tags).encode()
