"""Earlier occurrences of a text's last tokens, in a buffer of packed token ids.

Runs of tokens are compared as large integers, which takes one operation instead of one for each token.
"""

from array import array
from collections.abc import Sequence
from typing import NamedTuple

from paceline.common.types.draft_tree import SEPARATOR, TOKEN_BYTES

BOUNDARY = 0xFFFF_FFFF  # separates documents and fills free space; not a valid token id
MAX_MATCH_TOKENS = 32  # longer matches are hardly stronger evidence. A buffer begins with as many boundaries.
_TOKEN_BITS = 8 * TOKEN_BYTES


class Suffix(NamedTuple):
    """The last tokens of a text."""

    tokens: Sequence[int]
    packed: int

    @classmethod
    def of(cls, text: Sequence[int], length: int) -> Suffix:
        tokens = text[max(0, length - MAX_MATCH_TOKENS) : length]
        padded = array("I", tokens).tobytes().rjust(TOKEN_BYTES * MAX_MATCH_TOKENS, b"\xfe")  # which matches nothing
        return cls(tokens, int.from_bytes(padded, "little"))

    def match_lengths(self, buffer: Sequence[int], ends: Sequence[int]) -> list[int]:
        """Return how many tokens before each of these positions in an array or a memory view equal the suffix's."""
        packed, from_bytes = self.packed, int.from_bytes
        return [
            MAX_MATCH_TOKENS
            + (from_bytes(buffer[end - MAX_MATCH_TOKENS : end], "little") ^ packed).bit_length() // -_TOKEN_BITS
            for end in ends
        ]


def until_boundary(packed: bytes) -> bytes:
    offset = packed.find(SEPARATOR)
    return packed if offset < 0 else packed[: offset - offset % TOKEN_BYTES]
