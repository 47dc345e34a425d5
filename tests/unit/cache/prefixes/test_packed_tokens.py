"""Every form of a text packs to the same bytes, on which stored cache keys depend."""

import struct
from array import array

import pytest
from paceline.common.types.packed_tokens import leading, pack_tokens, token_view, with_packed

TOKENS = (0, 7, 255, 200_000, 2**31 - 1)
PACKED = struct.pack("<5I", *TOKENS)


@pytest.mark.parametrize(
    "tokens",
    [TOKENS, list(TOKENS), array("I", TOKENS), array("i", TOKENS), array("q", TOKENS), token_view(PACKED)],
)
def test_the_form_of_a_text_does_not_change_its_bytes(tokens):
    assert pack_tokens(tokens) == pack_tokens(with_packed(tokens)) == PACKED
    assert pack_tokens(leading(tokens, 3)) == pack_tokens(leading(with_packed(tokens), 3)) == PACKED[:12]
    assert with_packed(tokens) == TOKENS
