"""Creates the memory tier's arena: a file without a name, so that it ends with the last process that maps it."""

import os

from paceline.config.verifier import DEFAULT_CACHE_BYTES, TRANSIT_BYTES
from paceline.runtime.machine.memory_files import create_memory_file


def budget_bytes(setting: int | None, *, engine_bytes: int, num_ranks: int, is_gpu: bool) -> int:
    """Return the size of the memory tier. ``engine_bytes`` is what all of the engine's KV cache would take there."""
    return DEFAULT_CACHE_BYTES if setting is None else setting


def create_arena(budget: int) -> int:
    """Return the file's descriptor. Its memory is allocated when a rank pins it, or else as it is used."""
    descriptor = create_memory_file("paceline-kv")
    os.ftruncate(descriptor, budget + TRANSIT_BYTES)
    return descriptor
