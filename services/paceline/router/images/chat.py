"""Prepares all images of one prompt for one model."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from paceline.common.types.errors import InvalidRequest
from paceline.common.types.images import ImageSpan, ImageUse, OmittedImage, PromptImage, SourceImage
from paceline.common.types.requests import Request, Resume
from paceline.common.types.workers import VerifierInfo
from paceline.router.images.selection import CONTEXT_SHARE, TOO_MANY, by_need, least_needed
from paceline.router.images.uploads import ImageUploads, PreparedImage
from paceline.text.codec import TextCodec
from paceline.text.encoding import NOT_IN_PROMPT, RequestTexts, replace_markers, require_prompt_fits

_UNREADABLE = "it could not be read"


@dataclass(frozen=True, slots=True)
class ChatImages:
    prepared: Mapping[SourceImage, PreparedImage] = field(default_factory=dict)
    notes: Mapping[SourceImage, str] = field(default_factory=dict)  # the reason for each of the others
    causes: Mapping[SourceImage, str] = field(default_factory=dict)  # what the client is told instead, if more
    codec: TextCodec | None = None  # of the verifiers that take images

    @property
    def omitted(self) -> tuple[OmittedImage, ...]:
        return tuple(OmittedImage(image.field, self.causes.get(image, reason)) for image, reason in self.notes.items())

    def add_to(self, texts: RequestTexts) -> RequestTexts:
        if texts.messages is None or not (self.prepared or self.notes):
            return texts
        notes = {image.marker: f"[The image was left out, because {reason}.]" for image, reason in self.notes.items()}
        return replace(
            texts,
            messages=tuple((role, replace_markers(content, notes)) for role, content in texts.messages),
            images=tuple((image.marker, prepared.tokens) for image, prepared in self.prepared.items()),
        )

    def in_prompt(self, starts: tuple[int, ...]) -> tuple[PromptImage, ...]:
        """``starts`` are those of ``EncodedTexts``."""
        placed = zip(self.prepared, starts, strict=True)
        images = (self._at(image, start) for image, start in placed if start != NOT_IN_PROMPT)
        return tuple(sorted(images, key=lambda image: image.span.start))

    def in_resumed_prompt(self, request: Request, resume: Resume) -> tuple[PromptImage, ...]:
        """Raises InvalidRequest unless the prompt has each image's tokens where the client says."""
        images = tuple(self._at(request.images[index], start) for index, start in resume.images)
        previous_end = 0
        for image in images:
            _, start, end = image.span
            if start < previous_end or resume.prompt_tokens[start:end] != self.prepared[image.source].tokens.tokens:
                problem = f"the prompt does not have the tokens of image {image.source.index} at position {start}"
                raise InvalidRequest("resume.images", problem=problem, hint="send those of the interrupted request")
            previous_end = end
        return images

    def _at(self, image: SourceImage, start: int) -> PromptImage:
        digest, width, height, tokens, duration_s = self.prepared[image]
        return PromptImage(image, ImageSpan(digest, start, start + len(tokens.tokens)), width, height, duration_s)


async def prepare_images(
    request: Request, notes: Mapping[SourceImage, str], model: VerifierInfo, uploads: ImageUploads, text_tokens: int
) -> ChatImages:
    """Prepare the images that have no note yet, the most needed first, until their share of the context is full.

    Raises InvalidRequest if a required one cannot be read or does not fit.
    """
    notes = dict(notes)
    prepared = {}
    causes = {}
    num_tokens = 0
    wanted = by_need(_wanted(request))
    for position, image in reversed(list(enumerate(wanted))):
        if image in notes:
            continue
        try:
            prepared[image] = await uploads.prepare(image, model, request.cache_scope)
        except InvalidRequest as error:
            if image.refused_as:
                raise error.renamed(image.field) from None
            notes[image] = _UNREADABLE
            causes[image] = f"{_UNREADABLE} ({error.reason})"
            continue
        num_tokens += len(prepared[image].tokens.tokens)
        if image.use is ImageUse.REQUIRED:
            if request.prompt_options.truncate_prompt_tokens is None:  # saves decoding the rest
                require_prompt_fits(num_tokens, model.context_length, "messages")
        elif num_tokens > CONTEXT_SHARE * (model.context_length - text_tokens):
            assert model.images is not None, model.model_id
            capacity = int(CONTEXT_SHARE * model.context_length) // model.images.max_tokens
            notes = dict.fromkeys(least_needed(wanted, position + 1, capacity=capacity), TOO_MANY) | notes
            break
    return ChatImages(
        {image: prepared[image] for image in request.images if image in prepared and image not in notes},
        {image: notes[image] for image in request.images if image in notes},
        causes,
    )


def _wanted(request: Request) -> tuple[SourceImage, ...]:
    """A resumed prompt already has its notes."""
    if request.resume is None:
        return request.images
    return tuple(request.images[index] for index, _ in request.resume.images)
