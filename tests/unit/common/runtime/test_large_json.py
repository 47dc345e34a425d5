"""JSON that is serialised in pieces equals JSON that is serialised at once."""

from array import array

from hypothesis import example, given
from hypothesis import strategies as st
from paceline.common.runtime.http.errors import dump
from paceline.common.runtime.http.large_json import PIECE_BYTES, dump_pieces

SCALARS = st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text()


@given(st.recursive(SCALARS, lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner), max_leaves=10))
@example([*range(2000), (), {"a": [{}]}, *range(2000)])
@example({str(key): key for key in range(2000)})
@example(['é"\ud800' * PIECE_BYTES])
def test_the_pieces_add_up(value: object) -> None:
    assert b"".join(dump_pieces(value)) == dump(value)


def test_a_buffer_of_tokens_is_sent_in_bounded_pieces() -> None:
    pieces = dump_pieces({"tokens": memoryview(array("I", range(100_000)))})
    assert b"".join(pieces) == dump({"tokens": list(range(100_000))})
    assert max(map(len, pieces)) < 2 * PIECE_BYTES
