"""An image is decoded to what a viewer would show, and a bad one is refused with the reason."""

import base64
import random
import struct
from urllib.parse import quote

import pytest
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.images import MAX_FILE_BYTES
from paceline.text.images.decoding import FORMATS, open_image, render
from paceline.text.images.limits import check_file
from PIL import Image, ImageDraw, PngImagePlugin

from bench.lib.pictures import file_of, huge_png

RED, BLUE, WHITE, GREY = (255, 0, 0), (0, 0, 255), (255, 255, 255), (128, 128, 128)


def halves():
    image = Image.new("RGB", (64, 32), BLUE)
    image.paste(RED, (0, 0, 32, 32))
    return image


def decode_image(data, max_pixels):
    with open_image(data, is_base64=True) as image:
        return render(image, max_pixels)


def decoded(file, max_pixels=1 << 20):
    pixels, size = decode_image(base64.b64encode(file), max_pixels)
    return Image.frombytes("RGB", pixels[:2], pixels.rgb), size


def long_text():
    info = PngImagePlugin.PngInfo()
    info.add_text("workflow", "x" * (3 << 20), zip=True)
    return info


def turned():
    exif = Image.Exif()
    exif[0x0112] = 6
    return {"exif": exif}


@pytest.mark.parametrize(
    ("file", "colour"),
    [
        *((file_of(halves(), kind), RED) for kind in FORMATS),
        *((file_of(halves().convert(mode), "TIFF", compression="tiff_lzw"), RED) for mode in ("CMYK", "P", "RGBA")),
        *(
            (file_of(Image.new(mode, (64, 32), level), "TIFF"), GREY)
            for mode, level in (("I;16B", 128 << 8), ("F", 128))
        ),
        (file_of(Image.new("LAB", (64, 32), (137, 128, 128)), "TIFF"), GREY),
        (file_of(halves(), "JPEG")[:-2], RED),
        (file_of(halves(), "JPEG", progressive=True)[:-2], RED),
        (file_of(halves(), pnginfo=long_text()), RED),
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


def drawn(mode, ground, *inks):
    """Return an image with a bar of each ink, the first at (4, 4) and the second at (4, 14)."""
    image = Image.new(mode, (64, 32), ground)
    for index, ink in enumerate(inks):
        ImageDraw.Draw(image).rectangle((2, 2 + 10 * index, 60 >> 3 * index, 8 + 10 * index), ink)
    return image


def transparent_files(level):
    """Return a bar of this grey on transparency, in every way that a file can say so."""
    rgba = drawn("RGBA", (level, level, level, 0), (level, level, level, 255))
    palette = drawn("P", 0, 1)
    palette.putpalette([level] * 6)
    return [
        file_of(rgba),
        file_of(rgba, "WEBP", lossless=True),
        file_of(drawn("LA", (level, 0), (level, 255))),
        file_of(palette, transparency=0),
        file_of(palette, transparency=bytes([0, 254])),
        file_of(palette, "GIF", transparency=0),
        file_of(drawn("L", level ^ 1, level), transparency=level ^ 1),
        file_of(drawn("RGB", (level ^ 1,) * 3, (level,) * 3), transparency=(level ^ 1,) * 3),
        file_of(drawn("I;16", 257 * level ^ 1, 257 * level), transparency=257 * level ^ 1),
    ]


@pytest.mark.parametrize(("ink", "ground"), [(255, 0), (225, 0), (0, 255), (128, 255)])
def test_transparency_becomes_a_background_that_contrasts_with_what_is_visible(ink, ground):
    for index, file in enumerate(transparent_files(ink)):
        image, _ = decoded(file)
        assert image.getpixel((0, 0)) == (ground,) * 3, index
        assert image.getpixel((4, 4)) == pytest.approx((ink,) * 3, abs=1), index


@pytest.mark.parametrize(
    ("inks", "ground"), [(("black", "white"), GREY), (("white", "black"), GREY), (("red", "white"), (0, 0, 0))]
)
def test_a_small_part_in_another_colour_stays_visible(inks, ground):
    assert decoded(file_of(drawn("RGBA", (0, 0, 0, 0), *inks)))[0].getpixel((0, 0)) == ground


@pytest.mark.parametrize("mode", ["RGB", "RGBA", "L", "P", "1"])
def test_an_opaque_image_has_the_pixels_of_scaling_it_whole(mode):
    noise = Image.frombytes("RGB", (160, 100), random.Random(0).randbytes(48_000))
    image = noise.resize((1600, 1000)).convert(mode)  # more than one strip
    expected = image.convert("RGB").resize((800, 500), Image.Resampling.LANCZOS)
    assert decoded(file_of(image, compress_level=0), 400_000)[0].tobytes() == expected.tobytes()


def test_partial_transparency_is_blended():
    image = Image.frombytes("RGBA", (64, 64), bytes(value // 2 for value in random.Random(0).randbytes(4 * 64 * 64)))
    expected = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image).convert("RGB")
    assert decoded(file_of(image))[0].tobytes() == expected.tobytes()


@pytest.mark.parametrize("size", [(64_000_000, 1), (1, 64_000_000)])
def test_a_side_that_would_take_gigabytes_to_scale_is_refused(size):
    with pytest.raises(InvalidRequest, match="at most 1000000 pixels on a side"):
        decoded(huge_png(*size))


@pytest.mark.parametrize("kind", ["JPEG", "PNG", "WEBP", "AVIF", "TIFF"])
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


@pytest.mark.parametrize(("kind", "options"), [*((kind, {}) for kind in FORMATS), ("JPEG", {"progressive": True})])
def test_a_truncated_file_is_refused(kind, options):
    file = file_of(Image.frombytes("L", (64, 64), random.Random(0).randbytes(64 * 64)), kind, **options)
    for length in (0, 5, 30, len(file) // 2, len(file) - 40, len(file) - 24):  # not only a JPEG's end marker
        with pytest.raises(InvalidRequest, match="Could not process image"):
            decoded(file[:length])


def test_other_formats_are_refused():
    for file in (file_of(halves(), "EPS"), file_of(halves(), "ICO"), b"<svg/>"):
        with pytest.raises(InvalidRequest, match="not recognised; send a whole PNG"):
            decoded(file)


def test_base64_may_be_wrapped_unpadded_url_safe_or_percent_encoded():
    file = file_of(Image.new("L", (1016, 1016))) + b"\xff\xfe\xfd\xfc"  # the alphabets differ within this size
    wrapped = base64.encodebytes(file)
    quoted = (quote(wrapped, safe=safe).encode() for safe in ("", "/="))
    for text in (wrapped, base64.urlsafe_b64encode(file).rstrip(b"="), *quoted):
        check_file(text, is_base64=True)
        assert decode_image(text, 1 << 20)[1] == (1016, 1016)


def huge_files():
    jpeg = file_of(halves(), "JPEG")
    frame = jpeg.index(b"\xff\xc0") + 5
    gif = file_of(halves(), "GIF")
    return [
        huge_png(50_000, 40_000),
        jpeg[:frame] + struct.pack(">HH", 40_000, 50_000) + jpeg[frame + 4 :],
        gif[:6] + struct.pack("<HH", 50_000, 40_000) + gif[10:],
        (bmp := file_of(halves(), "BMP"))[:18] + struct.pack("<II", 50_000, 40_000) + bmp[26:],
    ]


@pytest.mark.parametrize("file", huge_files(), ids=["png", "jpeg", "gif", "bmp"])
def test_two_billion_pixels_are_refused_from_the_header(file):
    with pytest.raises(InvalidRequest, match=r"at most \d\d million pixels"):
        decoded(file)


def test_a_webp_file_may_have_half_as_many_pixels():
    file = bytearray(file_of(Image.new("RGB", (1, 1)), "WEBP", lossless=True))
    file[21:25] = (7999 | 4000 << 14).to_bytes(4, "little")  # each side less one
    with pytest.raises(InvalidRequest, match="at most 32 million pixels, got 8000 by 4001"):
        decoded(bytes(file))


def test_too_many_pixels_or_bytes_are_refused():
    with pytest.raises(InvalidRequest, match="got 9000 by 9000"):
        decoded(huge_png(9000, 9000))
    with pytest.raises(InvalidRequest, match="at most 20 MiB"):
        check_file(bytes(MAX_FILE_BYTES + 1), is_base64=False)
