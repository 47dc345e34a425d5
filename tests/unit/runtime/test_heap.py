"""Freed heap memory goes back to the system."""

import platform

import psutil
import pytest
from paceline.runtime.machine.heap import release_free_memory


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc")
def test_gaps_between_live_allocations_are_released():
    blocks = [b"x" * 32_000 for _ in range(2000)]
    allocated = sum(map(len, blocks))
    blocks = blocks[::50]
    before = psutil.Process().memory_info().rss
    release_free_memory()
    assert before - psutil.Process().memory_info().rss > allocated / 2
