"""Finds torch's OpenMP runtime. The kernels share it, because a second thread pool would compete for the cores."""

import ctypes
from pathlib import Path

import torch

from paceline.common.types.errors import Unavailable


def shared_runtime() -> Path:
    """Return the path of the OpenMP library that torch uses. Raises Unavailable unless it is libgomp.

    Packages such as sentencepiece and scikit-learn load private copies, which neither torch nor the kernels call.
    """
    # The dynamic linker searches the global scope first, and then a library's own dependencies.
    scopes = (ctypes.CDLL(None), ctypes.CDLL(torch._C.__file__))  # noqa: SLF001
    function = next((scope.omp_get_max_threads for scope in scopes if hasattr(scope, "omp_get_max_threads")), None)
    path = _file_mapped_at(ctypes.cast(function, ctypes.c_void_p).value or 0) if function else None
    if path is None or not path.name.startswith("libgomp"):
        raise Unavailable(f"the kernels need libgomp as OpenMP runtime, but torch uses {path.name if path else 'none'}")
    return path


def _file_mapped_at(address: int) -> Path | None:
    maps = Path("/proc/self/maps")
    for line in maps.read_text().splitlines() if maps.is_file() else ():
        span, *_, name = line.split(maxsplit=5)
        start, end = (int(bound, 16) for bound in span.split("-"))
        if start <= address < end:
            return Path(name)
    return None
