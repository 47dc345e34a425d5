import ctypes

from paceline.engine.backends.cpu.packing import _Arena

SIZE = 300_001  # neighbours share a page


def test_freed_weights_give_their_pages_back_and_spare_their_neighbours():
    arena = _Arena()
    before, middle, after = (arena.allocate(SIZE).fill_(7) for _ in range(3))
    view = middle[SIZE // 2 :]
    byte = ctypes.c_uint8.from_address(view.data_ptr())
    del middle
    assert byte.value == 7
    del view
    assert byte.value == 0
    assert (before == 7).all()
    assert (after == 7).all()
