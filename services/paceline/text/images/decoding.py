"""Decodes an image's file to what a viewer would show. It runs in a ``TextPool`` process, since decoders can crash."""

import binascii
import io
import math
import warnings
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress

from PIL import Image, ImageOps, UnidentifiedImageError

from paceline.text.images.headers import from_base64, require_few_pixels
from paceline.text.images.transparency import flatten
from paceline.types.errors import InvalidRequest, reason_of
from paceline.types.images import MAX_FILE_PIXELS, MAX_WEBP_PIXELS, Pixels

FORMATS = ("PNG", "JPEG", "WEBP", "GIF")  # recognised by their content, because clients often mislabel them
_UPRIGHT_SWAPS_SIDES = frozenset({5, 6, 7, 8})  # EXIF orientations
_ORIENTATION = 0x0112
_RESEND = "send a whole PNG, JPEG, WebP or GIF file"


@contextmanager
def open_image(data: bytes, *, is_base64: bool) -> Iterator[Image.Image]:
    """Yield an image of which only the header has been read. Any failure to decode it raises InvalidRequest."""
    try:
        content = from_base64(data) if is_base64 else data
    except binascii.Error as error:
        raise InvalidRequest("image", problem="Could not process image: it is not base64", hint=_RESEND) from error
    try:
        with (
            warnings.catch_warnings(action="ignore"),
            closing(Image.open(io.BytesIO(content), formats=FORMATS)) as image,
        ):
            require_few_pixels(*image.size, _max_pixels(image))
            yield image
    except InvalidRequest:
        raise
    except Exception as error:  # a corrupt file can raise anything
        cause = "its format is not recognised" if isinstance(error, UnidentifiedImageError) else reason_of(error)
        # Some clients recognise Anthropic's "Could not process image", and then drop the image from their history.
        raise InvalidRequest("image", problem=f"Could not process image: {cause}", hint=_RESEND) from error


def _max_pixels(image: Image.Image) -> int:
    return MAX_WEBP_PIXELS if image.format == "WEBP" else MAX_FILE_PIXELS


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
    image.draft(None, size)  # a JPEG then decodes at a fraction of its size
    image.load()
    rgb = flatten(image).resize(size, Image.Resampling.LANCZOS)
    with suppress(Exception):  # viewers ignore damaged metadata
        orientation = rgb.getexif()[_ORIENTATION] = image.getexif()[_ORIENTATION]
        rgb = ImageOps.exif_transpose(rgb)
        if orientation in _UPRIGHT_SWAPS_SIDES:
            width, height = height, width
    return Pixels(*rgb.size, rgb.tobytes()), (width, height)
