"""Anonymous files in memory. Unlike /dev/shm, they are not limited to 64 MB in a container."""

import ctypes
import os

_MFD_CLOEXEC = 1


def create_memory_file(name: str) -> int:
    """Return the descriptor of an empty file. Portable Python builds, such as uv's, lack ``os.memfd_create``."""
    descriptor: int = ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), _MFD_CLOEXEC)
    if descriptor < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), name)
    return descriptor
