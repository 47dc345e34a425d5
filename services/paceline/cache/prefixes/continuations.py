"""The record, a few hundred bytes long, in which draft workers share completions.

It omits the tenant, which scopes who may read it, and holds only digests and the last tokens of the prompt.
"""

import hashlib
import struct
from array import array
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from paceline.common.types.cache_salt import cache_scope

SCHEMA = 1
DIGEST_BYTES = 8
NOISE_BYTES = 12
TAIL_TOKENS = 32  # trailing prompt tokens stored in a record
MIN_CONTEXT_TOKENS = 32  # length in tokens of the shortest prompt prefix that is looked up

_HEADER = struct.Struct("<BBBBI")  # schema, digest count, noise bytes, bytes per token, prompt tail length


class ContinuationScope(NamedTuple):
    """The caller that may see a completion, and the tokenizer that its token ids belong to."""

    tenant: str
    tokenizer: str  # fingerprint
    salt: str = ""  # separates the tenant's API keys, end users and cache salts

    def make_key(self, context: bytes) -> bytes:
        """Return the 32-byte lookup key for a context digest. The key reveals nothing about the context."""
        scope = cache_scope(self.tenant, self.salt)
        return hashlib.sha256(repr((SCHEMA, scope, self.tokenizer, context)).encode()).digest()


@dataclass(frozen=True, slots=True)
class Continuation:
    """A completion and the digests it is found by. Invariant: 0 < start < len(tokens)."""

    contexts: tuple[bytes, ...]  # see ``make_context_digests``
    tokens: array[int]  # uint32: the prompt's tail, then the completion
    start: int  # index of the completion's first token
    noise: bytes = b""  # see ``pack_noise_id``

    def pack(self) -> bytes:
        """Serialise the record, with two bytes per token if the ids fit."""
        fits_uint16 = max(self.tokens) < 1 << 16
        tokens = array("H", self.tokens) if fits_uint16 else self.tokens
        header = _HEADER.pack(SCHEMA, len(self.contexts), len(self.noise), tokens.itemsize, self.start)
        return b"".join((header, *self.contexts, self.noise, tokens.tobytes()))

    @classmethod
    def unpack(cls, data: bytes) -> Continuation | None:
        """Parse a record, or return None if it is malformed or has another schema."""
        if len(data) < _HEADER.size:
            return None
        schema, num_contexts, noise_bytes, width, start = _HEADER.unpack_from(data)
        noise_offset = _HEADER.size + num_contexts * DIGEST_BYTES
        tokens_offset = noise_offset + noise_bytes
        supported = schema == SCHEMA and noise_bytes in {0, NOISE_BYTES} and width in {2, 4}
        if not supported or (len(data) - tokens_offset) % width or not 0 < start < (len(data) - tokens_offset) // width:
            return None
        contexts = tuple(
            data[offset : offset + DIGEST_BYTES] for offset in range(_HEADER.size, noise_offset, DIGEST_BYTES)
        )
        tokens = array("H" if width == 2 else "I", data[tokens_offset:])
        return cls(contexts, array("I", tokens), start, data[noise_offset:tokens_offset])


def make_context_digests(prompt: Sequence[int]) -> tuple[bytes, ...]:
    """Return digests of the prompt and of its prefixes of 32, 48, 64, 96, 128, … tokens, longest first.

    Prefixes shorter than half the prompt are omitted, because unrelated chats share their first tokens.
    """
    token_bytes, hasher, offset = array("I", prompt).tobytes(), hashlib.blake2b(digest_size=DIGEST_BYTES), 0
    digests: list[bytes] = []
    length = MIN_CONTEXT_TOKENS
    while length < len(prompt):
        hasher.update(token_bytes[4 * offset : 4 * length])
        if 2 * length >= len(prompt):
            digests.append(hasher.digest())
        # A power of two is followed by one and a half times itself, and that by the next power.
        offset, length = length, length * 3 // 2 if length & (length - 1) == 0 else length * 4 // 3
    hasher.update(token_bytes[4 * offset :])
    return (hasher.digest(), *reversed(digests))


def pack_noise_id(seed: int, choice: int) -> bytes:
    """Identify the sampling noise of a completion. Greedy completions use an empty id instead."""
    return struct.pack("<QI", seed, choice)
