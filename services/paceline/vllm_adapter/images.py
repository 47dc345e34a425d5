"""Runs vLLM's own processor on each image, and keeps the results for the requests that refer to them.

vLLM derives everything else from a request's features: block hashes, rotary positions, and when to run its encoder.
"""

import logging
import math
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from PIL import Image
from vllm.engine.arg_utils import EngineArgs
from vllm.model_executor.model_loader.utils import get_model_cls
from vllm.multimodal import MULTIMODAL_REGISTRY
from vllm.multimodal.inputs import MultiModalFeatureSpec, PlaceholderRange
from vllm.utils.jsontree import json_iter_leaves

from paceline.common.types.errors import reason_of
from paceline.common.types.images import TEXT_ONLY, ImageSpan, ImageTokens, Pixels
from paceline.engine.interface import AddedImage
from paceline.engine.vision.limits import TURNED_OFF, processor_options

log = logging.getLogger(__name__)

IMAGE = "image"
_MAX_SHRINKS = 4
_PROBE_SIDE = 1024


class _Processed(NamedTuple):
    tokens: ImageTokens
    data: Any  # vLLM's ``MultiModalKwargsItem``
    placeholder: PlaceholderRange  # within ``tokens``


class VllmImages:
    """Implements ``EngineImages``. The constructor raises if the model's processor does not work."""

    def __init__(self, model_config: Any, max_tokens: int) -> None:
        self._processor = MULTIMODAL_REGISTRY.create_processor(model_config)
        self._tokenizer = self._processor.info.get_tokenizer()
        self._added_tokens = frozenset(self._tokenizer.added_tokens_decoder)
        self.placeholder: str = get_model_cls(model_config).get_placeholder_str(IMAGE, 1)
        if not self.placeholder or model_config.is_encoder_decoder:
            raise ValueError("the model has no placeholder that says where an image stands")
        self._max_tokens = max_tokens
        self._stored: dict[bytes, _Processed] = {}
        self._fit(Image.new("RGB", (_PROBE_SIDE, _PROBE_SIDE)))

    def add(self, digest: bytes, pixels: Pixels) -> AddedImage:
        processed = self._stored[digest] = self._fit(Image.frombytes("RGB", (pixels.width, pixels.height), pixels.rgb))
        tensors = json_iter_leaves(processed.data.get_data())
        return AddedImage(processed.tokens, sum(getattr(tensor, "nbytes", 0) for tensor in tensors))

    def remove(self, digests: Sequence[bytes]) -> None:
        for digest in digests:
            del self._stored[digest]

    def features(self, spans: Sequence[ImageSpan]) -> list[MultiModalFeatureSpec]:
        features = []
        for span in spans:
            _, data, within = self._stored[span.digest]
            position = PlaceholderRange(span.start + within.offset, within.length, within.is_embed)
            features.append(MultiModalFeatureSpec(data, IMAGE, span.digest.hex(), position))
        return features

    def positions(self, spans: Sequence[ImageSpan]) -> list[MultiModalFeatureSpec]:
        """Like ``features``, for hashing alone. The result keeps no tensors alive after their images are removed."""
        return [replace(feature, data=None) for feature in self.features(spans)]

    def _fit(self, image: Image.Image) -> _Processed:
        """Shrink the image until it is within the limit, or until that no longer saves tokens."""
        processed = self._process(image)
        scale = 1.0
        for _ in range(_MAX_SHRINKS):
            num_tokens = len(processed.tokens.tokens)
            if num_tokens <= self._max_tokens:
                break
            scale *= 0.95 * math.sqrt(self._max_tokens / num_tokens)
            size = max(1, round(scale * image.width)), max(1, round(scale * image.height))
            smaller = self._process(image.resize(size, Image.Resampling.LANCZOS))
            if len(smaller.tokens.tokens) < num_tokens:
                processed = smaller
        return processed

    def _process(self, image: Image.Image) -> _Processed:
        prompt = self._tokenizer.encode(self.placeholder, add_special_tokens=False)
        result = self._processor(prompt, self._processor.info.parse_mm_data({IMAGE: [image]}))
        tokens, [data], [found] = (
            result["prompt_token_ids"],
            result["mm_kwargs"][IMAGE],
            result["mm_placeholders"][IMAGE],
        )
        # Line breaks at either end are left as text, because the tokenizer may join them with the message's own.
        embedded = [position for first_and_last in found.extract_embeds_range() for position in first_and_last]
        fixed = [*embedded, *(index for index, token in enumerate(tokens) if token in self._added_tokens)]
        start, end = min(fixed), max(fixed) + 1
        first, last = max(start, found.offset), min(end, found.offset + found.length)
        is_embed = None if found.is_embed is None else found.is_embed[first - found.offset : last - found.offset]
        text_before, text_after = map(self._tokenizer.decode, (tokens[:start], tokens[end:]))
        placeholder = PlaceholderRange(first - start, last - first, is_embed)
        return _Processed(ImageTokens(tuple(tokens[start:end]), text_before, text_after), data, placeholder)


def enable_images(args: EngineArgs, folder: Path, max_tokens: int) -> tuple[VllmImages | None, str]:
    """Set ``args`` for images, or else for text alone and also return why. The user's own arguments win."""
    is_refused = args.language_model_only
    _serve_text_only(args)
    if not args.create_model_config().is_multimodal_model:
        return None, TEXT_ONLY
    if is_refused or not max_tokens:
        return None, "vLLM was given --language-model-only" if is_refused else TURNED_OFF
    args.language_model_only = args.skip_tokenizer_init = False
    try:
        args.limit_mm_per_prompt = {"video": 0, "audio": 0, **args.limit_mm_per_prompt}
        args.mm_processor_kwargs = processor_options(folder, max_tokens) | (args.mm_processor_kwargs or {})
        args.mm_processor_cache_gb = 0  # the verifier has its own
        return VllmImages(args.create_model_config(), max_tokens), ""
    except Exception as error:  # text is still served, as before the model's processor was needed
        log.warning("serving only text, because vLLM's image processor failed", exc_info=error)
        _serve_text_only(args)
        return None, f"vLLM's processor for this model's images failed: {reason_of(error)}"


def _serve_text_only(args: EngineArgs) -> None:
    args.language_model_only = args.skip_tokenizer_init = True
