"""Packs a prompt only once in each process, since every pass over 100,000 Python integers takes milliseconds."""

from array import array
from collections.abc import Buffer, Sequence

_TOKEN_BYTES = 4


class PackedTokens(tuple[int, ...]):  # a tuple's subclass can have no slots
    """A tuple that also has its tokens as uint32, for hashing and for other processes."""

    packed: bytes


def with_packed(tokens: Sequence[int]) -> PackedTokens:
    result = PackedTokens(tokens)
    result.packed = pack_tokens(tokens)
    return result


def token_view(packed: Buffer) -> Sequence[int]:
    """Return tokens that become Python integers only as they are read."""
    return memoryview(packed).cast("I")


def pack_tokens(tokens: Sequence[int]) -> bytes:
    """Raises OverflowError unless each token is a uint32."""
    if isinstance(tokens, PackedTokens):
        return tokens.packed
    if isinstance(tokens, array | memoryview) and tokens.itemsize == _TOKEN_BYTES:
        return bytes(tokens)
    return array("I", tokens).tobytes()


def leading(tokens: Sequence[int], count: int) -> Sequence[int]:
    """Return the first tokens, in a form that is as cheap to pack as ``tokens`` is."""
    return token_view(tokens.packed)[:count] if isinstance(tokens, PackedTokens) else tokens[:count]
