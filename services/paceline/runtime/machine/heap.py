"""Tunes garbage collection for loading, and decides when freed heap memory returns to the system."""

import atexit
import contextlib
import ctypes
import gc
import sys
from collections.abc import Iterator

GC_THRESHOLD = 20_000  # more objects than a batch of rounds allocates, and reference counting frees those
_M_TRIM_THRESHOLD = -1  # this and the next two are options of glibc's mallopt
_M_TOP_PAD = -2
_M_MMAP_THRESHOLD = -3
_KEPT_BYTES = 32 << 20


@contextlib.contextmanager
def loading(*, collect: bool = True) -> Iterator[None]:
    """Pause garbage collection while modules and models load, then freeze the surviving objects.

    Loading creates many objects and little garbage. Rescanning them takes a fifth of the time to import torch.
    Without ``collect``, that garbage is kept too, which for imports alone is a few MB.
    """
    gc.disable()
    try:
        yield
        if collect:
            gc.collect()
        gc.freeze()
        gc.set_threshold(GC_THRESHOLD)
    finally:
        gc.enable()


@atexit.register
def _unfreeze_for_triton() -> None:
    """Triton's bindings would report frozen objects as leaks, in some thirty lines after the program's own output."""
    if "triton" in sys.modules:
        gc.unfreeze()


def release_free_memory() -> None:
    """Call this after loading. glibc would keep the temporaries, which are hundreds of MB for a large tokenizer."""
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if trim is not None:
        trim(0)


def reuse_large_buffers() -> None:
    """Keep some freed memory in each of glibc's arenas. Faulting in a new buffer takes longer than filling it."""
    configure = getattr(ctypes.CDLL(None), "mallopt", None)
    if configure is not None:
        configure(_M_MMAP_THRESHOLD, _KEPT_BYTES)
        configure(_M_TOP_PAD, _KEPT_BYTES)
        configure(_M_TRIM_THRESHOLD, 2 * _KEPT_BYTES)
