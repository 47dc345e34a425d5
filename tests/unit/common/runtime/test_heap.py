"""Freed heap memory goes back to the system, and frozen objects cause no report at exit."""

import importlib.util
import platform
import subprocess
import sys

import psutil
import pytest
from paceline.common.runtime.machine.heap import release_free_memory


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc")
def test_gaps_between_live_allocations_are_released():
    blocks = [b"x" * 32_000 for _ in range(2000)]
    allocated = sum(map(len, blocks))
    blocks = blocks[::50]
    before = psutil.Process().memory_info().rss
    release_free_memory()
    assert before - psutil.Process().memory_info().rss > allocated / 2


@pytest.mark.skipif(not importlib.util.find_spec("triton"), reason="the CPU build of torch has no Triton")
def test_a_program_that_loaded_triton_exits_silently():
    program = "from paceline.common.runtime.machine.heap import loading\nwith loading(): import triton"
    done = subprocess.run([sys.executable, "-I", "-c", program], capture_output=True, text=True, check=True)
    assert done.stderr == ""
