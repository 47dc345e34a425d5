"""Returns freed heap memory to the system."""

from __future__ import annotations

import ctypes


def release_free_memory() -> None:
    """Call this after loading. glibc would keep the temporaries, which are hundreds of MB for a large tokenizer."""
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if trim is not None:
        trim(0)
