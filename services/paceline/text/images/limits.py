"""Reads the size that an image's file declares, so that a huge one is refused before any decoder sees it."""

import binascii
import struct
from contextlib import suppress

from paceline.types.errors import Described, InvalidRequest
from paceline.types.images import MAX_FILE_BYTES, MAX_FILE_PIXELS

HEAD_BYTES = 48 << 10  # the decoder checks a size that comes later
MAX_SIDE_PIXELS = 1_000_000  # as in libpng; scaling takes 48 bytes for each pixel of a side
_MAX_JPEG_SEGMENTS = 64
_JPEG_FRAMES = frozenset(range(0xC0, 0xD0)) - {0xC4, 0xC8, 0xCC}
_FROM_URL_SAFE = bytes.maketrans(b"-_", b"+/")
_SCALE_DOWN = "scale the image down"


def check_file(data: bytes | memoryview, *, is_base64: bool) -> None:
    """Raise InvalidRequest if a file has too many bytes, or declares too many pixels."""
    num_bytes = len(data) * 3 // 4 if is_base64 else len(data)
    if num_bytes > MAX_FILE_BYTES:
        expected = f"an image of at most {MAX_FILE_BYTES >> 20} MiB"
        raise InvalidRequest("image", expected=expected, got=Described(f"{num_bytes} bytes"), hint=_SCALE_DOWN)
    head = bytes(data[:HEAD_BYTES])
    with suppress(binascii.Error, struct.error):  # the decoder says what is wrong with it
        require_few_pixels(*_declared_size(from_base64(head) if is_base64 else head))


def from_base64(data: bytes) -> bytes:
    """Take either alphabet, with or without padding. Raises binascii.Error."""
    return binascii.a2b_base64(data.translate(_FROM_URL_SAFE) + b"==")


def require_few_pixels(width: int, height: int, max_pixels: int = MAX_FILE_PIXELS) -> None:
    if width * height > max_pixels:
        expected = f"an image of at most {max_pixels // 10**6} million pixels"
    elif max(width, height) > MAX_SIDE_PIXELS:
        expected = f"an image of at most {MAX_SIDE_PIXELS} pixels on a side"
    else:
        return
    raise InvalidRequest("image", expected=expected, got=Described(f"{width} by {height}"), hint=_SCALE_DOWN)


def _declared_size(head: bytes) -> tuple[int, int]:
    """Return zeros if it is unknown."""
    if head.startswith(b"\x89PNG"):
        return struct.unpack_from(">II", head, 16)
    if head.startswith(b"GIF8"):
        return struct.unpack_from("<HH", head, 6)
    if head[8:16] == b"WEBPVP8X":
        return 1 + int.from_bytes(head[24:27], "little"), 1 + int.from_bytes(head[27:30], "little")
    return _jpeg_size(head) if head.startswith(b"\xff\xd8") else (0, 0)


def _jpeg_size(head: bytes) -> tuple[int, int]:
    offset = 2
    for _ in range(_MAX_JPEG_SEGMENTS):
        _, kind, length = struct.unpack_from(">BBH", head, offset)
        if kind in _JPEG_FRAMES:
            height, width = struct.unpack_from(">HH", head, offset + 5)
            return width, height
        offset += 2 + length
    return 0, 0
