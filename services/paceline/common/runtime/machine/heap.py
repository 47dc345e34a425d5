"""Tunes garbage collection for loading, and decides when freed heap memory returns to the system."""

import atexit
import contextlib
import ctypes
import gc
import sys
from collections.abc import Iterator

GC_THRESHOLD = 20_000  # more objects than a batch of rounds allocates, and reference counting frees those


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
