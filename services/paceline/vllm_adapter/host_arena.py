"""Creates the memory tier's arena: a file without a name, so that it ends with the last process that maps it."""

import os

from paceline.config.verifier import TRANSIT_BYTES
from paceline.runtime.machine.memory_files import create_memory_file


def create_arena(budget: int) -> int:
    """Return the file's descriptor. Its memory is allocated when a rank pins it, or else as it is used."""
    descriptor = create_memory_file("paceline-kv")
    os.ftruncate(descriptor, budget + TRANSIT_BYTES)
    return descriptor
