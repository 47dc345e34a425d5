"""Buffers are reused, but never while a view exists."""

import ctypes

from hypothesis import given
from hypothesis import strategies as st
from paceline.prefix_cache.pool import PAGE_BYTES, BufferPool

SIZE = 3 * PAGE_BYTES


def address(view: memoryview) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(view))


def test_a_buffer_is_used_again_once_its_last_view_is_gone() -> None:
    pool = BufferPool(10 * SIZE)
    first = pool.take(SIZE)
    where = address(first)
    assert where % PAGE_BYTES == 0
    part = first[5:9]
    del first
    assert address(pool.take(SIZE)) != where
    del part
    assert where in {address(view) for view in [pool.take(SIZE), pool.take(SIZE)]}


@given(st.lists(st.tuples(st.integers(1, 4 * SIZE), st.integers(0, 9)), max_size=40))
def test_buffers_in_use_are_never_shared(takes: list[tuple[int, int]]) -> None:
    pool = BufferPool(4 * SIZE)
    held: dict[int, tuple[memoryview, bytes]] = {}
    for number, (size, place) in enumerate(takes):
        held.pop(place, None)
        view, content = pool.take(size), bytes([number]) * size
        view[:] = content
        held[place] = view, content
        assert all(view == content for view, content in held.values())
