"""The native engine's images, from their pixels to their embeddings. The tower is loaded when it is first needed."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import torch
from torch import Tensor, nn

from paceline.common.types.errors import InvalidRequest, reason_of
from paceline.common.types.images import TEXT_ONLY, ImageTokens, Pixels
from paceline.engine.hardware import processor
from paceline.engine.interface import AddedImage
from paceline.engine.loader.checkpoint.model_files import CONFIG, read_json, stored_tensor_names
from paceline.engine.loader.checkpoint.weights import Weights, as_invalid_request
from paceline.engine.loader.tokenizer import tokenizer_files
from paceline.engine.vision import pausing
from paceline.engine.vision.families import FAMILIES, Family, Inputs
from paceline.engine.vision.limits import TURNED_OFF, processor_settings
from paceline.text.codec import TextCodec

_BFLOAT16_FLAGS = frozenset({"avx512_bf16", "amx_bf16"})  # without one, torch's float32 is several times as fast


@dataclass(slots=True)
class StoredImage:
    pixels: Pixels
    offsets: tuple[int, ...]  # of the tokens that embeddings replace, within the image's span
    grid: tuple[int, int] | None  # see ``ImageLayout``
    embeddings: Tensor | None = None


def text_only_reason(folder: Path, max_tokens: int, *, is_gguf: bool) -> str:
    """Return why the native engine takes no images for a model, or nothing if it does."""
    config = read_json(folder / CONFIG)
    family = FAMILIES.get(str(config.get("model_type")))
    if is_gguf:
        return "only text is served from a GGUF file"
    if not config.get("vision_config"):
        return TEXT_ONLY
    if family is None:
        return "the native engine takes images only for SmolVLM and Qwen3.5; this model needs --engine vllm for them"
    if not max_tokens:
        return TURNED_OFF
    if not processor_settings(folder) or not any(map(family.tower_tensors.fullmatch, stored_tensor_names(folder))):
        return "the model's folder lacks its vision tower or its preprocessor_config.json"
    return ""


class NativeImages:
    """Implements ``EngineImages``. ``encode`` and ``embeddings`` run on the engine's thread."""

    def __init__(self, folder: Path, max_tokens: int, *, dtype: torch.dtype, device: torch.device) -> None:
        config = read_json(folder / CONFIG)
        self._family_class = FAMILIES[config["model_type"]]
        self.placeholder = self._family_class.placeholder
        self._folder = folder
        self._max_tokens = max_tokens
        self._dtype = dtype
        self._device = device
        self._row_bytes = config["text_config"]["hidden_size"] * dtype.itemsize
        self._stored: dict[bytes, StoredImage] = {}

    def __getitem__(self, digest: bytes) -> StoredImage:
        return self._stored[digest]

    def add(self, digest: bytes, pixels: Pixels) -> AddedImage:
        family, codec = self._family, self._codec
        try:
            layout = family.lay_out(pixels.width, pixels.height)
        except ValueError as error:
            raise InvalidRequest("image", problem=f"the model's processor refused it: {reason_of(error)}") from error
        tokens = tuple(codec.encode(layout.text, special=False))
        [image_token] = codec.token_ids([family.image_token])
        offsets = tuple(offset for offset, token in enumerate(tokens) if token == image_token)
        self._stored[digest] = StoredImage(pixels, offsets, layout.grid)
        return AddedImage(ImageTokens(tokens), len(pixels.rgb) + len(offsets) * self._row_bytes)

    def remove(self, digests: Sequence[bytes]) -> None:
        for digest in digests:
            del self._stored[digest]

    def preprocess(self, image: StoredImage) -> Inputs:
        return self._family.preprocess(image.pixels)

    @torch.inference_mode()
    def encode(self, image: StoredImage, inputs: Inputs, pause: Callable[[], None]) -> Tensor:
        """Compute and keep an image's embeddings. ``pause`` is called every few dozen milliseconds."""
        with pausing.pausing_with(pause):
            embeddings = self._family.encode(self._tower, inputs).to(self._dtype)
        if len(embeddings) != len(image.offsets):
            raise RuntimeError(f"the vision tower returned {len(embeddings)} rows for {len(image.offsets)} tokens")
        image.embeddings = embeddings
        return embeddings

    def embeddings(self, image: StoredImage) -> Tensor:
        """An image is normally encoded before a step needs it. Otherwise the step waits, or fails with the cause."""
        if image.embeddings is not None:
            return image.embeddings
        return self.encode(image, self.preprocess(image), lambda: None)

    @cached_property
    def _family(self) -> Family:
        with as_invalid_request(self._folder):
            return self._family_class(self._folder, self._max_tokens)

    @cached_property
    def _codec(self) -> TextCodec:
        return TextCodec(tokenizer_files(self._folder))

    @cached_property
    def _tower(self) -> nn.Module:
        from transformers.initialization import no_init_weights  # noqa: PLC0415  # takes seconds

        is_fast = self._device.type != "cpu" or (self._dtype == torch.bfloat16 and _BFLOAT16_FLAGS & processor().flags)
        dtype = self._dtype if is_fast else torch.float32
        weights = Weights(self._folder)
        names = filter(None, map(self._family.tower_tensors.fullmatch, weights.shapes))
        with no_init_weights():
            tower = self._family.build_tower()
        tower.load_state_dict({name[1]: weights.tensor(name[0]).to(dtype) for name in names}, assign=True)
        pausing.divide_linears(tower)
        return tower.eval().requires_grad_(False).to(self._device)
