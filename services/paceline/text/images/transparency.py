"""Turns an image of any mode into RGB, on a background against which its visible pixels can be seen."""

from collections.abc import Iterator

from PIL import Image

BACKGROUNDS = (255, 0, 128)  # grey levels, in order of preference; the last is for black and white together
MIN_CONTRAST = 48  # in grey levels
MAX_HIDDEN_SHARE = 0.002  # of the visible pixels, that may lack contrast with a preferred background
_MIN_VISIBLE_ALPHA = 8
_STRIP_PIXELS = 1 << 20  # converted at a time, since every copy of a whole image can take 256 MB
_LEVELS_16_BIT = 1 << 16


def flatten(image: Image.Image) -> Image.Image:
    """Return the image itself if it is opaque RGB."""
    is_opaque = not image.has_transparency_data
    if is_opaque and image.mode == "RGB":
        return image
    flat = Image.new("RGB", image.size, 0 if is_opaque else (_background(image),) * 3)
    for top, strip in _strips(image):
        flat.paste(strip, (0, top), None if is_opaque else strip)
    return flat


def _background(image: Image.Image) -> int:
    counts = [0] * 256  # of the visible pixels, by grey level
    for _, strip in _strips(image):
        visible = strip.getchannel("A").point(lambda alpha: 255 * (alpha >= _MIN_VISIBLE_ALPHA))
        counts = [sum(pair) for pair in zip(counts, strip.convert("L").histogram(visible), strict=True)]

    def num_hidden(background: int) -> float:
        similar = sum(count for level, count in enumerate(counts) if abs(level - background) < MIN_CONTRAST)
        return max(similar, MAX_HIDDEN_SHARE * sum(counts))

    return min(BACKGROUNDS, key=num_hidden)


def _strips(image: Image.Image) -> Iterator[tuple[int, Image.Image]]:
    """Yield each strip's first row, and its pixels as RGBA."""
    num_rows = max(1, _STRIP_PIXELS // image.width)
    for top in range(0, image.height, num_rows):
        yield top, _as_rgba(image.crop((0, top, image.width, min(top + num_rows, image.height))))


def _as_rgba(strip: Image.Image) -> Image.Image:
    transparent = strip.info.get("transparency")
    if strip.mode.startswith("I"):  # 16 bits of grey, which converting would clip to white
        levels = strip.convert("I")
        levels.info.clear()
        rgba = levels.point(lambda value: value / 256).convert("L").convert("RGBA")
        if transparent is not None:
            rgba.putalpha(levels.point(_alpha_table(transparent), "L"))
        return rgba
    if isinstance(transparent, tuple) and max(transparent) > 255:  # Pillow keeps only the pixels' high bytes
        strip.info["transparency"] = tuple(value >> 8 for value in transparent)
    return strip.convert("RGBA")


def _alpha_table(transparent: int) -> list[int]:
    return [255] * transparent + [0] + [255] * (_LEVELS_16_BIT - 1 - transparent)
