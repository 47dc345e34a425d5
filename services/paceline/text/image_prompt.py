"""Tokenises the chat of a model that reads images: markers become their images' tokens, and nothing else does."""

import re
from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise

from paceline.common.types.images import MARKER, ImageTokens
from paceline.text.codec import TextCodec

Encode = Callable[[str, int], Sequence[int]]  # takes a text and ``max_tokens``


def encode_with_images(
    codec: TextCodec, text: str, images: Mapping[str, ImageTokens], encode: Encode, max_tokens: int
) -> tuple[list[int], dict[str, int]]:
    """Return the tokens and, by marker, the position of each image that the text has.

    Once there are more than ``max_tokens``, the rest of the text may be left out, but no image.
    """
    tokens: list[int] = []
    starts: dict[str, int] = {}
    pending = ""
    for piece in MARKER.split(text) if images else [text]:
        if (image := images.get(piece)) is None or piece in starts:
            pending += piece
            continue
        _append_text(tokens, pending + image.text_before, codec, encode, max_tokens)
        starts[piece] = len(tokens)
        tokens += image.tokens
        pending = image.text_after
    _append_text(tokens, pending, codec, encode, max_tokens)
    return tokens, starts


def _append_text(tokens: list[int], text: str, codec: TextCodec, encode: Encode, max_tokens: int) -> None:
    """A typed token of the placeholder is cut after its first character, so that it is spelled out."""
    if len(tokens) > max_tokens:
        return
    typed = re.finditer("|".join(map(re.escape, codec.image_markers)), text) if codec.image_markers else ()
    first, *rest = (text[start:end] for start, end in pairwise([0, *(found.start() + 1 for found in typed), len(text)]))
    # Some tokenizers add a space at the start of a text, but not after an image's last token.
    lead = codec.added_token_text(tokens[-1]) if tokens else ""
    tokens += encode(lead + first, max_tokens - len(tokens) + bool(lead))[bool(lead) :]
    for piece in rest:
        if len(tokens) > max_tokens:
            break
        tokens += codec.encode_continuation(piece, max_tokens - len(tokens))
