"""Decodes an image's file to what a viewer would show. It runs in a ``TextPool`` process, since decoders can crash."""

import binascii
import io
import math
import warnings
import zlib
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress

from PIL import AvifImagePlugin, ExifTags, Image, ImageOps, JpegImagePlugin, PngImagePlugin, UnidentifiedImageError

from paceline.common.types.errors import Described, InvalidRequest, reason_of
from paceline.common.types.images import FILE_FORMATS, MAX_FILE_PIXELS, MAX_PIXELS_BY_FORMAT, Pixels
from paceline.text.images.limits import require_few_pixels, too_many_pixels
from paceline.text.images.transparency import flatten

# They are recognised by their content, because clients often mislabel them. Pillow's other formats are rare, and some
# decode when they are opened or, like EPS, start another program.
FORMATS = ("PNG", "JPEG", "WEBP", "GIF", "AVIF", "BMP", "TIFF")
_UPRIGHT_SWAPS_SIDES = frozenset({5, 6, 7, 8})  # EXIF orientations
_RESEND = f"send a whole {FILE_FORMATS} file"
_FROM_URL_SAFE = bytes.maketrans(b"-_", b"+/")
_JPEG_END = b"\xff\xd9"

AvifImagePlugin.DEFAULT_MAX_THREADS = 1  # not one for each CPU of the machine
Image.MAX_IMAGE_PIXELS = MAX_FILE_PIXELS  # it refuses twice this, before we see the size
PngImagePlugin.MAX_TEXT_CHUNK = PngImagePlugin.MAX_TEXT_MEMORY  # which still bounds all chunks together


@contextmanager
def open_image(data: bytes, *, is_base64: bool) -> Iterator[Image.Image]:
    """Yield an image of which only the header has been read. Any failure to decode it raises InvalidRequest."""
    try:
        content = _from_base64(data) if is_base64 else data
    except binascii.Error as error:
        raise InvalidRequest("image", problem="Could not process image: it is not base64", hint=_RESEND) from error
    try:
        with warnings.catch_warnings(action="ignore"), closing(_open(content)) as image:
            require_few_pixels(*image.size, _max_pixels(image))
            yield image
    except InvalidRequest:
        raise
    except Image.DecompressionBombError as error:
        raise too_many_pixels(MAX_FILE_PIXELS, Described("more than twice as many")) from error
    except Exception as error:  # a corrupt file can raise anything
        cause = "its format is not recognised" if isinstance(error, UnidentifiedImageError) else reason_of(error)
        # Some clients recognise Anthropic's "Could not process image", and then drop the image from their history.
        raise InvalidRequest("image", problem=f"Could not process image: {cause}", hint=_RESEND) from error


def _from_base64(data: bytes) -> bytes:
    """Take either alphabet, with or without padding and a URL's percent-encoding. Raises binascii.Error."""
    if b"%" in data:  # quoted-printable differs only in its sign, and is decoded without a list of all the pieces
        data = binascii.a2b_qp(data.replace(b"=", b"").replace(b"%", b"="))
    return binascii.a2b_base64(data.translate(_FROM_URL_SAFE) + b"==")


def _open(content: bytes) -> Image.Image:
    return Image.open(io.BytesIO(content), formats=FORMATS)


def _max_pixels(image: Image.Image) -> int:
    return MAX_PIXELS_BY_FORMAT.get(image.format or "", MAX_FILE_PIXELS)


def budgeted_pixels(image: Image.Image) -> int:
    """Return how much of ``MAX_FILE_PIXELS`` decoding it takes. The largest file of each format takes all."""
    return image.width * image.height * MAX_FILE_PIXELS // _max_pixels(image)


def render(image: Image.Image, max_pixels: int) -> tuple[Pixels, tuple[int, int]]:
    """Return the first frame within ``max_pixels``, and its upright size before that."""
    width, height = image.size
    scale = min(1.0, math.sqrt(max_pixels / (width * height)))
    short_side = max(1, int(scale * min(width, height)))
    long_side = min(max(1, int(scale * max(width, height))), max_pixels // short_side)
    size = (long_side, short_side) if width >= height else (short_side, long_side)
    image = _loaded(image, size)
    rgb = flatten(image).resize(size, Image.Resampling.LANCZOS)
    with suppress(Exception):  # viewers ignore damaged metadata
        orientation = rgb.getexif()[ExifTags.Base.Orientation] = image.getexif()[ExifTags.Base.Orientation]
        rgb = ImageOps.exif_transpose(rgb)
        if orientation in _UPRIGHT_SWAPS_SIDES:
            width, height = height, width
    return Pixels(*rgb.size, rgb.tobytes()), (width, height)


def _loaded(image: Image.Image, size: tuple[int, int]) -> Image.Image:
    file = image.fp if isinstance(image, JpegImagePlugin.JpegImageFile) else None
    content = file.getvalue() if isinstance(file, io.BytesIO) else b""
    image.draft(None, size)  # a JPEG then decodes at a fraction of its size
    try:
        image.load()
    except OSError:
        image.close()
        if not content or _checksum(content, size) != _checksum(content + b"\x55" * 64, size):
            raise
        # What follows the file changes no pixel, so only its end marker was missing.
        image = _open(content + _JPEG_END)
        image.draft(None, size)
        image.load()
    return image


def _checksum(unfinished_jpeg: bytes, size: tuple[int, int]) -> int:
    """Return a checksum of its pixels. A smaller size would not show that fine detail is missing."""
    with closing(_open(unfinished_jpeg + _JPEG_END)) as image:
        image.draft(None, size)
        return zlib.crc32(image.tobytes())
