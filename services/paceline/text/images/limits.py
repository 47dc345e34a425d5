"""The bounds on an image's file, and on the memory that decoding it takes."""

import resource
from collections.abc import Iterator
from contextlib import contextmanager

import psutil

from paceline.common.types.errors import Described, InvalidRequest
from paceline.common.types.images import MAX_FILE_BYTES

MAX_SIDE_PIXELS = 1_000_000  # as in libpng; scaling takes 48 bytes for each pixel of a side
MAX_BYTES_PER_PIXEL = 16  # twice the usual
SPARE_BYTES = 256 << 20  # for metadata and a decoder's threads
_SCALE_DOWN = "scale the image down"


def check_file(data: bytes | memoryview, *, is_base64: bool) -> None:
    """Raise InvalidRequest if a file has too many bytes."""
    num_bytes = len(data) * 3 // 4 if is_base64 else len(data)
    if num_bytes > MAX_FILE_BYTES:
        expected = f"an image of at most {MAX_FILE_BYTES >> 20} MiB"
        raise InvalidRequest("image", expected=expected, got=Described(f"{num_bytes} bytes"), hint=_SCALE_DOWN)


def require_few_pixels(width: int, height: int, max_pixels: int) -> None:
    got = Described(f"{width} by {height}")
    if width * height > max_pixels:
        raise too_many_pixels(max_pixels, got)
    if max(width, height) > MAX_SIDE_PIXELS:
        expected = f"an image of at most {MAX_SIDE_PIXELS} pixels on a side"
        raise InvalidRequest("image", expected=expected, got=got, hint=_SCALE_DOWN)


def too_many_pixels(max_pixels: int, got: Described) -> InvalidRequest:
    expected = f"an image of at most {max_pixels // 10**6} million pixels"
    return InvalidRequest("image", expected=expected, got=got, hint=_SCALE_DOWN)


@contextmanager
def bounded_memory(num_pixels: int) -> Iterator[None]:
    """Make the whole process's allocations fail beyond what an image of this size needs.

    A file can hold more than it declares: a TIFF's tiles and an AVIF's frames have sizes of their own.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_DATA)
    limit = psutil.Process().memory_info().data + MAX_BYTES_PER_PIXEL * num_pixels + SPARE_BYTES
    resource.setrlimit(resource.RLIMIT_DATA, (limit if soft == resource.RLIM_INFINITY else min(limit, soft), hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_DATA, (soft, hard))
