"""Decides which of a chat's images are replaced with notes."""

from collections.abc import Sequence

from paceline.router.chat.media import media_refusal
from paceline.types.errors import InvalidRequest
from paceline.types.images import SourceImage
from paceline.types.workers import VerifierInfo

CONTEXT_SHARE = 0.75  # that images of the largest size may fill


def select_notes(
    images: Sequence[SourceImage], model: VerifierInfo, max_images: int, *, is_fallback: bool
) -> dict[SourceImage, str]:
    """Return the reason for each image that is left out. Raises InvalidRequest if one must not be.

    A fallback refuses none, because the client did not choose it.
    """
    required = [] if is_fallback else [image for image in images if image.refused_as]
    if model.images is None:
        if required:
            raise media_refusal(required[0].refused_as, "image", model.text_only_reason)
        return dict.fromkeys(images, model.text_only_reason)
    if len(required) > max_images:
        raise InvalidRequest(
            required[-1].field, expected=f"at most {max_images} images in a message", got=len(required)
        )
    limit = max(1, min(max_images, int(CONTEXT_SHARE * model.context_length) // model.images.max_tokens))
    # Several go at once, because each change to the start of a conversation loses its cached prefix.
    stride = max(1, limit // 2)
    num_left_out = -(-max(0, len(images) - limit) // stride) * stride
    oldest = (image for image in images[:num_left_out] if image not in required)
    return dict.fromkeys(oldest, "the conversation has too many images")
