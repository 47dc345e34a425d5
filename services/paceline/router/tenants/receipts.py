"""Receipts tell the router that gets a resume how much of the response has been paid for.

A receipt is saved whenever a stream is charged, under a digest of everything that determines the output. It has a short
keyed hash of each prefix of the output, so a resume from any position can be checked, and the store learns no text.
Each stream's receipt can be redeemed once.

A receipt also exempts a resume from the rate limit of the API key that it was issued to. That limit counts a prompt
before its first token, so a stream that has none yet gets a receipt on which nothing is paid.

With latency targets, a receipt proves to the queue that the response has begun.
"""

import hashlib
import json
import secrets
from collections.abc import Sequence
from dataclasses import astuple, dataclass, replace
from functools import partial
from typing import NamedTuple

from paceline.common.runtime.threads.offload import offload
from paceline.router.audit.records import hash_tokens, sampling_options
from paceline.router.audit.resumes import MAX_FREE_RESUMES, ResumeHistory
from paceline.router.rounds.sessions.session import SessionSpec
from paceline.router.tenants.receipt_stores import ReceiptStore

_TAG_BYTES = 2  # per token; a wrong guess is billed as a new request
_WORK_BYTES_PER_TOKEN = 8  # hashing a token takes about as long as parsing this much
_NONCE_CHARS = 16
_UNPAID = -1  # as ``paid_until``: not even the prompt is paid for. It covers no position, so older routers ignore it.


class StreamState(NamedTuple):
    started: bool  # a verifier has accepted it
    completed: bool
    ended: bool


class Redemption(NamedTuple):
    paid_until: int | None = None  # output tokens that are paid for; None if the response has not been billed
    same_key: bool = False  # it continues a stream that this API key's rate limit has admitted


@dataclass(frozen=True, slots=True)
class _Stored:
    stream_id: str  # a nonce, then a tag of the API key; older routers wrote no tag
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
        except ValueError, TypeError, OverflowError:  # not written by a router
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

    def __init__(self, store: ReceiptStore, model: str, spec: SessionSpec, key_digest: str) -> None:
        options = sampling_options(spec.sampling)
        identity = [spec.tenant, spec.session_id, model, spec.choice, hash_tokens(spec.prompt), options]
        identity += [image.span.digest.hex() for image in spec.images]
        self.key = hashlib.sha256(json.dumps(identity, sort_keys=True).encode()).hexdigest()[:32]
        self.session_id = spec.session_id
        self.output: list[int] = []
        self._store = store
        self._spec = spec
        # The store does not know the session id, so its reader cannot test guesses of the API key.
        self._key_tag = hashlib.sha256(f"{spec.session_id} {key_digest}".encode()).hexdigest()[:16]
        self._stream_id = secrets.token_hex(_NONCE_CHARS // 2) + self._key_tag
        self._prefixes = _PrefixTags(secrets.token_hex(16), spec.session_id)
        self._resumed_at: int | None = None
        self._redeemed: _Stored | None = None
        self._num_tagged = 0  # of ``output``

    async def redeem(self, *, same_key_only: bool = False) -> Redemption:
        """Begin a resumed stream. With ``same_key_only``, another API key's receipt is left unclaimed."""
        spec, position = self._spec, len(self._spec.committed)
        self._resumed_at = position
        stored = _Stored.decode(await self._store.get(self.key))
        if stored is not None:
            self._prefixes = _PrefixTags(stored.salt, spec.session_id)
        tag = partial(self._prefixes.extend, spec.committed)
        await offload(spec.tenant, tag, num_bytes=position * _WORK_BYTES_PER_TOKEN)
        if stored is None or not self._continues(stored):
            return Redemption()
        same_key = stored.stream_id[_NONCE_CHARS:] in ("", self._key_tag)
        if same_key_only and not same_key:
            return Redemption()
        if not await self._store.claim(f"{self.key}-{stored.stream_id}"):
            return Redemption()
        self._redeemed = stored
        paid_until = stored.history.paid_until
        return Redemption(None if paid_until == _UNPAID else paid_until, same_key)

    @property
    def is_redeemed(self) -> bool:
        return self._redeemed is not None

    def snapshot(self, stream: StreamState) -> bytes | None:
        """Return what to store under ``key`` now that the output so far has been charged, if anything."""
        earlier = self._redeemed
        self._prefixes.extend(self.output[self._num_tagged :])
        self._num_tagged = len(self.output)
        if self.output or (stream.completed and earlier is not None):
            return self._with_output().encode()
        if earlier is not None:
            return self._without_output(earlier, stream).encode()
        if stream.started and not self._spec.committed:
            return _Stored(self._stream_id, self._prefixes.salt, ResumeHistory(_UNPAID), b"").encode()
        return None

    def _continues(self, stored: _Stored) -> bool:
        position, history = len(self._spec.committed), stored.history
        if history.paid_until == _UNPAID:
            return position == 0 and history.num_resumes < MAX_FREE_RESUMES
        if position > self._spec.sampling.max_tokens or not history.covers(position):
            return False
        # After a crash, the client has more tokens than the receipt. They are charged now.
        return stored.tags.startswith(self._prefixes.tags[: len(stored.tags)])

    def _with_output(self) -> _Stored:
        history = ResumeHistory()
        tags = bytes(self._prefixes.tags)
        if (earlier := self._redeemed) is not None and earlier.history.paid_until != _UNPAID:
            history = earlier.history
            tags += earlier.tags[len(tags) :]
        history = history.after_stream(self._resumed_at, len(self.output))
        return _Stored(self._stream_id, self._prefixes.salt, history, tags)

    def _without_output(self, earlier: _Stored, stream: StreamState) -> _Stored:
        history = earlier.history
        if stream.started:  # it may have cost a prefill, so it cannot be repeated for ever
            history = replace(history, num_resumes=history.num_resumes + 1)
        if not stream.ended:  # otherwise nothing was delivered, so the client may send the same resume again
            history = replace(history, resumed_at=len(self._spec.committed))
        return _Stored(self._stream_id, self._prefixes.salt, history, earlier.tags)
