"""An image on its way from a client's message to a model.

    SourceImage ──the router decodes it──▶ Pixels ──a verifier's processor──▶ ImageTokens ──in a prompt──▶ ImageSpan

All images of one size have the same tokens. Whatever identifies a prompt must therefore use ``with_image_digests``.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import NamedTuple

from paceline.common.types.packed_tokens import pack_tokens

MARKER = re.compile(r"(\[image \d{1,6} [0-9a-f]{16}\])")  # stands for an image in the text of a message
PLACEHOLDER_FILE = "image_placeholder.txt"  # among a tokenizer's files: what its chat template writes for an image
DIGEST_BYTES = 32
MAX_FILE_BYTES = 20 << 20
MAX_FILE_PIXELS = 64_000_000  # a 50-megapixel photograph fits
MAX_PIXELS_BY_FORMAT = {"WEBP": 32_000_000, "TIFF": 32_000_000, "AVIF": 16_000_000}  # their decoders take more memory
FILE_FORMATS = "PNG, JPEG, WebP, GIF, AVIF, BMP or TIFF"
MAX_SCALED_PIXELS = 4096 * 4096  # that any verifier takes
TEXT_ONLY = "the model reads only text"


class ImageUse(IntEnum):
    """How much the next answer depends on an image. If not all fit, the lowest give way to notes."""

    ANSWERED = 0  # it precedes the last answer
    SEEN_RESULT = 1  # of a tool in the current turn; the model has made a call since
    SEEN_MESSAGE = 2  # likewise, but in a message between two calls, where some agents put their screenshots
    REQUIRED = 3  # it belongs to the current turn's question, or the model has not seen it yet


@dataclass(frozen=True, slots=True, eq=False)
class SourceImage:
    """An image as a client sent it."""

    index: int  # among the request's
    field: str  # where the client put it
    data: bytes | memoryview  # empty if the client only referred to it
    is_base64: bool
    data_digest: str
    refused_as: str  # the field that is refused if the model cannot read it; empty if it then gets a note
    use: ImageUse = ImageUse.REQUIRED

    @property
    def marker(self) -> str:
        return f"[image {self.index} {self.data_digest[:16]}]"


class Pixels(NamedTuple):
    width: int
    height: int
    rgb: bytes  # row by row


class ImageTokens(NamedTuple):
    """What replaces an image's placeholder. The text around the tokens may merge with its neighbours."""

    tokens: tuple[int, ...]
    text_before: str = ""
    text_after: str = ""


class ImageSpan(NamedTuple):
    """The positions [start, end) of a prompt that hold an image's tokens."""

    digest: bytes  # of the pixels; within a verifier, also of the cache scope and the preprocessing
    start: int
    end: int


@dataclass(frozen=True, slots=True)
class PromptImage:
    """An image of a prompt, as the router knows it."""

    source: SourceImage
    span: ImageSpan
    width: int  # before any scaling
    height: int
    preparation_s: float  # decoding and preprocessing; 0 if an earlier request did that

    def describe(self) -> dict[str, str | int]:
        """Return what traces and the audit log record."""
        digest, start, end = self.span
        return {
            "digest": digest.hex(),
            "width": self.width,
            "height": self.height,
            "start": start,
            "tokens": end - start,
            "preparation_us": round(1e6 * self.preparation_s),
        }


class OmittedImage(NamedTuple):
    """An image that was replaced with a note."""

    field: str
    reason: str  # a clause that follows "because"


@dataclass(frozen=True, slots=True)
class ImageSupport:
    """How a verifier takes images."""

    max_tokens: int  # of one image
    max_pixels: int  # larger images are scaled down before they are sent
    fingerprint: str  # of everything besides the pixels that determines an image's tokens and embeddings


def max_pixels_for(max_tokens: int) -> int:
    """Leave the scaling of ordinary images to the model's processor. A token covers up to 48 by 48 pixels."""
    return min(max(2048 * 2048, 48 * 48 * max_tokens), MAX_SCALED_PIXELS)


def with_image_digests(tokens: Sequence[int], images: Sequence[ImageSpan]) -> Sequence[int]:
    """Replace each image's first token with its digest, so that chained hashes depend on the image from there on."""
    if not images:
        return tokens
    replaced = list(tokens)
    for image in images:
        replaced[image.start] = int.from_bytes(b"\x01" + image.digest)
    return tuple(replaced)


def pack_for_hash(tokens: Sequence[int]) -> bytes:
    """Return uint32 tokens, or a longer form if ``with_image_digests`` has replaced one."""
    try:
        return pack_tokens(tokens)
    except OverflowError:
        return b"".join(token.to_bytes(1 + DIGEST_BYTES) for token in tokens)
