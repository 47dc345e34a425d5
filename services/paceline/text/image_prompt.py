"""Tokenises the chat of a model that reads images: markers become their images' tokens, and nothing else does."""

import re
from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise

from paceline.text.codec import TextCodec
from paceline.types.images import MARKER, ImageTokens

Encode = Callable[[str], Sequence[int]]


def encode_with_images(
    codec: TextCodec, text: str, images: Mapping[str, ImageTokens], encode: Encode
) -> tuple[list[int], dict[str, int]]:
    """Return the tokens and, by marker, the position of each image that the text has."""
    tokens: list[int] = []
    starts: dict[str, int] = {}
    pending = ""
    for piece in MARKER.split(text) if images else [text]:
        if (image := images.get(piece)) is None or piece in starts:
            pending += piece
            continue
        _append_text(tokens, pending + image.text_before, codec, encode)
        starts[piece] = len(tokens)
        tokens += image.tokens
        pending = image.text_after
    _append_text(tokens, pending, codec, encode)
    return tokens, starts


def _append_text(tokens: list[int], text: str, codec: TextCodec, encode: Encode) -> None:
    """A typed token of the placeholder is cut after its first character, so that it is spelled out."""
    typed = re.finditer("|".join(map(re.escape, codec.image_markers)), text) if codec.image_markers else ()
    first, *rest = (text[start:end] for start, end in pairwise([0, *(found.start() + 1 for found in typed), len(text)]))
    # Some tokenizers add a space at the start of a text, but not after an image's last token.
    lead = codec.added_token_text(tokens[-1]) if tokens else ""
    tokens += encode(lead + first)[bool(lead) :]
    for piece in rest:
        tokens += codec.encode_continuation(piece)
