"""An image is decoded to what a viewer would show, and a bad one is refused with the reason."""

import base64
import struct

import pytest
from paceline.text.images.decoding import decode_image
from paceline.text.images.headers import check_file
from paceline.types.errors import InvalidRequest
from paceline.types.images import MAX_FILE_BYTES
from PIL import Image

from bench.lib.pictures import file_of, huge_png

RED, BLUE, WHITE, GREY = (255, 0, 0), (0, 0, 255), (255, 255, 255), (128, 128, 128)


def halves():
    image = Image.new("RGB", (64, 32), BLUE)
    image.paste(RED, (0, 0, 32, 32))
    return image


def decoded(file, max_pixels=1 << 20):
    pixels, size = decode_image(base64.b64encode(file), max_pixels, is_base64=True)
    return Image.frombytes("RGB", pixels[:2], pixels.rgb), size


def turned():
    exif = Image.Exif()
    exif[0x0112] = 6
    return {"exif": exif}


@pytest.mark.parametrize(
    ("file", "colour"),
    [
        *((file_of(halves(), kind), RED) for kind in ("PNG", "JPEG", "WEBP", "GIF")),
        (file_of(halves().convert("CMYK"), "JPEG"), RED),
        (file_of(halves(), "JPEG", progressive=True), RED),
        (file_of(halves(), "GIF", save_all=True, append_images=[Image.new("RGB", (64, 32), BLUE)]), RED),
        (file_of(halves(), "MPO", save_all=True, append_images=[Image.new("RGB", (64, 32), BLUE)]), RED),
        (file_of(Image.new("L", (64, 32), 128), "JPEG"), GREY),
        (file_of(Image.new("I;16", (64, 32), 128 << 8)), GREY),
        (file_of(Image.new("1", (64, 32), 1)), WHITE),
        *((file_of(Image.new("RGBA", (64, 32), (0, 0, 0, 0)), kind), WHITE) for kind in ("PNG", "WEBP")),
        (file_of(Image.new("LA", (64, 32), (0, 0))), WHITE),
        (file_of(Image.new("P", (64, 32), 0), "GIF", transparency=0), WHITE),
    ],
    ids=lambda value: "file" if isinstance(value, bytes) else None,
)
def test_files_as_people_save_them(file, colour):
    check_file(file, is_base64=False)
    image, size = decoded(file)
    assert image.size == size == (64, 32)
    assert image.getpixel((4, 16)) == pytest.approx(colour, abs=8)


@pytest.mark.parametrize("kind", ["JPEG", "PNG", "WEBP"])
@pytest.mark.parametrize("max_pixels", [1 << 20, 512])
def test_exif_turns_an_image_upright(kind, max_pixels):
    image, size = decoded(file_of(halves(), kind, **turned()), max_pixels)
    assert size == (32, 64)
    assert image.height == 2 * image.width
    assert image.getpixel((image.width - 2, 2)) == pytest.approx(RED, abs=8)


@pytest.mark.parametrize("size", [(4000, 3000), (60_000, 1), (1, 60_000)])
def test_a_large_image_is_scaled_within_the_limit(size):
    image, original = decoded(file_of(Image.new("L", size)), 10_000)
    assert (original, 9000 < image.width * image.height <= 10_000) == (size, True)


@pytest.mark.parametrize("kind", ["PNG", "JPEG", "WEBP", "GIF"])
def test_a_truncated_file_is_refused(kind):
    file = file_of(Image.effect_noise((64, 64), 60), kind)
    for length in (0, 5, 30, len(file) // 2, len(file) - 40):
        with pytest.raises(InvalidRequest, match="Could not process image"):
            decoded(file[:length])


def test_other_formats_are_refused():
    for file in (file_of(halves(), "TIFF"), file_of(halves(), "BMP"), b"<svg/>"):
        with pytest.raises(InvalidRequest, match="not recognised; send a whole PNG"):
            decoded(file)


def test_base64_may_be_wrapped_unpadded_or_url_safe():
    file = file_of(Image.new("L", (1016, 1016))) + b"\xff\xfe\xfd\xfc"  # the alphabets differ within this size
    for text in (base64.encodebytes(file), base64.urlsafe_b64encode(file).rstrip(b"=")):
        check_file(text, is_base64=True)
        assert decode_image(text, 1 << 20, is_base64=True)[1] == (1016, 1016)


def huge_files():
    jpeg = file_of(halves(), "JPEG")
    frame = jpeg.index(b"\xff\xc0") + 5
    gif = file_of(halves(), "GIF")
    return [
        huge_png(50_000, 40_000),
        jpeg[:frame] + struct.pack(">HH", 40_000, 50_000) + jpeg[frame + 4 :],
        gif[:6] + struct.pack("<HH", 50_000, 40_000) + gif[10:],
        b"RIFF\0\0\0\0WEBPVP8X" + bytes(8) + (49_999).to_bytes(3, "little") + (39_999).to_bytes(3, "little"),
    ]


@pytest.mark.parametrize("file", huge_files(), ids=["png", "jpeg", "gif", "webp"])
def test_two_billion_pixels_are_refused_from_the_header(file):
    with pytest.raises(InvalidRequest, match="at most 64 million pixels, got 50000 by 40000"):
        check_file(base64.b64encode(file), is_base64=True)
    with pytest.raises(InvalidRequest):
        decoded(file)


def test_the_decoder_has_the_same_limit_and_too_many_bytes_are_refused():
    with pytest.raises(InvalidRequest, match="got 9000 by 9000"):
        decoded(huge_png(9000, 9000))
    with pytest.raises(InvalidRequest, match="at most 20 MiB"):
        check_file(bytes(MAX_FILE_BYTES + 1), is_base64=False)
