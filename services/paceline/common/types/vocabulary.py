"""A digest of a tokenizer's id-to-token table, for pairing drafters with targets."""

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass, field

MAX_PADDING = 1024  # tokens that one table may have beyond the end of the other
_HASH_BYTES = 8


@dataclass(frozen=True, slots=True)
class VocabularyDigest:
    """Hashes of the table's longest prefixes, so that it can be compared with a shorter table that it extends."""

    size: int
    prefix_hashes: bytes = field(repr=False)  # the whole table first, then without its last token, and so on

    @classmethod
    def of(cls, table: Mapping[int, str]) -> VocabularyDigest:
        """Digest a table. The encoding is part of the wire protocol."""
        entries = [f"{token_id}:{len(table[token_id])}:{table[token_id]}" for token_id in sorted(table)]
        running, hashes = hashlib.sha256("".join(entries[: -MAX_PADDING - 1]).encode()), []
        for entry in entries[-MAX_PADDING - 1 :]:
            running.update(entry.encode())
            hashes.append(running.digest()[:_HASH_BYTES])
        return cls(len(table), b"".join(reversed(hashes)))

    def mismatch(self, target: VocabularyDigest) -> str:
        """Why a drafter with this table cannot draft for the target; empty if it can."""
        shared = min(self.size, target.size)
        ours, theirs = self._prefix(shared), target._prefix(shared)
        if not ours or not theirs:
            return f"its tokenizer has {self.size:,} tokens and the target's has {target.size:,}"
        return "" if ours == theirs else "its tokenizer maps ids to different tokens than the target's"

    def _prefix(self, length: int) -> bytes:
        start = (self.size - length) * _HASH_BYTES
        return self.prefix_hashes[start : start + _HASH_BYTES]
