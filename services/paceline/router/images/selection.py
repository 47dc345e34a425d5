"""Decides which of a chat's images are replaced with notes, in the order of ``ImageUse`` and then the oldest first."""

from collections.abc import Sequence
from operator import attrgetter

from paceline.common.types.errors import InvalidRequest
from paceline.common.types.images import ImageUse, SourceImage
from paceline.common.types.workers import VerifierInfo
from paceline.router.chat.media import media_refusal

CONTEXT_SHARE = 0.75  # that images may fill of what the text leaves, unless they are required
TOO_MANY = "the conversation has too many images"


def select_notes(images: Sequence[SourceImage], model: VerifierInfo, max_images: int) -> dict[SourceImage, str]:
    """Return the reason for each image that is left out whatever its size. Raises InvalidRequest if one must not be."""
    if model.images is None:
        if refused := next((image for image in images if image.refused_as), None):
            raise media_refusal(refused.refused_as, "image", model.text_only_reason)
        return dict.fromkeys(images, model.text_only_reason)
    required = [image for image in images if image.use is ImageUse.REQUIRED]
    if len(required) > max_images:
        expected = f"at most {max_images} images that the model has yet to answer"
        hint = "send fewer at once, or raise router.max_images"
        raise InvalidRequest(required[-1].field, expected=expected, got=len(required), hint=hint)
    return dict.fromkeys(least_needed(images, len(images) - max_images, capacity=max_images), TOO_MANY)


def by_need(images: Sequence[SourceImage]) -> list[SourceImage]:
    """Return them in the order in which they are left out."""
    return sorted(images, key=attrgetter("use", "index"))


def least_needed(images: Sequence[SourceImage], count: int, *, capacity: int) -> list[SourceImage]:
    """Return at least ``count`` images to leave out, but no required one.

    Half of ``capacity`` go at once, because each change to the start of a conversation loses its cached prefix. That
    alone never costs an image of the current turn.
    """
    if count <= 0:
        return []
    ordered = by_need(images)
    stride = max(1, capacity // 2)
    last_use = min(ordered[count - 1].use, ImageUse.SEEN_MESSAGE)
    return [image for image in ordered[: -(-count // stride) * stride] if image.use <= last_use]
