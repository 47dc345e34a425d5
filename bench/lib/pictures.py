"""Simple pictures whose content is known."""

import base64
import io
import struct
import zlib
from typing import Any

from PIL import Image, ImageDraw, ImageFont


def sign(word: str, colour: str, size: tuple[int, int] = (640, 360)) -> Image.Image:
    """Return a word in white on a coloured ground."""
    image = Image.new("RGB", size, colour)
    font = ImageFont.load_default(size[1] // 3)
    ImageDraw.Draw(image).text((size[0] / 2, size[1] / 2), word, fill="white", font=font, anchor="mm")
    return image


def file_of(image: Image.Image, kind: str = "PNG", **options: Any) -> bytes:
    buffer = io.BytesIO()
    image.save(buffer, kind, **options)
    return buffer.getvalue()


def data_url(image: Image.Image | bytes) -> str:
    file = image if isinstance(image, bytes) else file_of(image)
    return "data:image/png;base64," + base64.b64encode(file).decode()


def image_part(image: Image.Image | bytes) -> dict[str, Any]:
    """Return a content part of chat completions."""
    return {"type": "image_url", "image_url": {"url": data_url(image)}}


def huge_png(width: int, height: int) -> bytes:
    """Return a small file that declares this size."""
    file = file_of(Image.new("L", (1, 1)))
    header = file[12:16] + struct.pack(">II", width, height) + file[24:29]
    return file[:12] + header + struct.pack(">I", zlib.crc32(header)) + file[33:]
