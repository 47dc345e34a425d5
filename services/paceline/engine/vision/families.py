"""The families whose images the native engine takes. They attend causally, and an image enters only as embeddings.

Only ``build_tower`` and ``encode`` compute with torch, which must stay on the engine's thread.
"""

import re
from abc import ABC, abstractmethod
from collections.abc import Mapping
from importlib import import_module
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

import torch
from PIL import Image
from torch import Tensor, nn

from paceline.common.types.images import Pixels
from paceline.engine.vision import pausing
from paceline.engine.vision.limits import processor_options, processor_settings

Inputs = Mapping[str, Any]  # a processor's NumPy arrays


class ImageLayout(NamedTuple):
    text: str  # replaces the placeholder
    grid: tuple[int, int] | None = None  # rows and columns of its embeddings, if they have their own rotary positions


class Family(ABC):
    placeholder: ClassVar[str]
    image_token: ClassVar[str]  # its rows are replaced with embeddings
    tower_tensors: ClassVar[re.Pattern[str]]  # the first group is the name within the tower

    def __init__(self, folder: Path, max_tokens: int) -> None:
        import transformers  # noqa: PLC0415  # takes seconds

        transformers.AttentionInterface.register(pausing.ATTENTION, pausing.attention)
        self._config: Any = transformers.AutoConfig.from_pretrained(str(folder), trust_remote_code=False)
        self._config.vision_config._attn_implementation = pausing.ATTENTION  # noqa: SLF001
        settings = {**processor_settings(folder), **processor_options(folder, max_tokens)}
        superseded = ("min_pixels", "max_pixels")  # by the size
        self._processor = self._processor_class().from_dict({k: v for k, v in settings.items() if k not in superseded})

    def preprocess(self, pixels: Pixels) -> Inputs:
        image = Image.frombytes("RGB", (pixels.width, pixels.height), pixels.rgb)
        inputs: Inputs = self._processor(images=[image], return_tensors="np", input_data_format="channels_first")
        return inputs

    @abstractmethod
    def lay_out(self, width: int, height: int) -> ImageLayout:
        """Raises ValueError if the processor takes no image of this size."""

    @abstractmethod
    def build_tower(self) -> nn.Module: ...

    @abstractmethod
    def encode(self, tower: Any, inputs: Inputs) -> Tensor:
        """Return a row for each ``image_token``."""

    @abstractmethod
    def _processor_class(self) -> Any:
        """Return the Pillow version, which needs no torchvision."""


class SmolVlm(Family):
    """Idefics3's architecture: a grid of tiles, and one more that shows the whole image."""

    placeholder = image_token = "<image>"  # noqa: S105
    tower_tensors = re.compile(r"model\.((?:vision_model|connector)\..+)")
    _SEPARATOR = "<fake_token_around_image>"

    def lay_out(self, width: int, height: int) -> ImageLayout:
        _, rows, columns = self._processor.get_number_of_image_patches(height, width, {})
        tile_pixels = self._processor.max_image_size["longest_edge"]
        tile_side = tile_pixels // self._config.vision_config.patch_size // self._config.scale_factor
        tile = self.image_token * tile_side**2
        lines = [
            "".join(f"{self._SEPARATOR}<row_{row + 1}_col_{column + 1}>{tile}" for column in range(columns)) + "\n"
            for row in range(rows)
        ]
        whole = f"{self._SEPARATOR}<global-img>{tile}{self._SEPARATOR}"
        return ImageLayout("".join(lines) + "\n" + whole if lines else whole)

    def build_tower(self) -> nn.Module:
        modeling = _transformers_module("idefics3", "modeling_idefics3")
        vision_model = modeling.Idefics3VisionTransformer(self._config.vision_config)
        return nn.ModuleDict({"vision_model": vision_model, "connector": modeling.Idefics3Connector(self._config)})

    def encode(self, tower: Any, inputs: Inputs) -> Tensor:
        tiles = torch.from_numpy(inputs["pixel_values"][0]).to(next(tower.parameters()))
        return torch.cat([tower.connector(tower.vision_model(tile[None]).last_hidden_state)[0] for tile in tiles])

    def _processor_class(self) -> Any:
        return _transformers_module("idefics3", "image_processing_pil_idefics3").Idefics3ImageProcessorPil


class Qwen35(Family):
    placeholder = "<|vision_start|><|image_pad|><|vision_end|>"
    image_token = "<|image_pad|>"  # noqa: S105
    tower_tensors = re.compile(r"(?:model\.)?visual\.(.+)")

    def lay_out(self, width: int, height: int) -> ImageLayout:
        processor = self._processor
        side = processor.patch_size * processor.merge_size
        resize = _transformers_module("qwen2_vl", "image_processing_pil_qwen2_vl").smart_resize
        height, width = resize(height, width, side, processor.size["shortest_edge"], processor.size["longest_edge"])
        rows, columns = height // side, width // side
        return ImageLayout(
            self.placeholder.replace(self.image_token, self.image_token * rows * columns), (rows, columns)
        )

    def build_tower(self) -> nn.Module:
        tower_class = "Qwen3_5MoeVisionModel" if self._config.model_type.endswith("moe") else "Qwen3_5VisionModel"
        modeling = _transformers_module(self._config.model_type, f"modeling_{self._config.model_type}")
        tower: nn.Module = getattr(modeling, tower_class)(self._config.vision_config)
        return tower

    def encode(self, tower: Any, inputs: Inputs) -> Tensor:
        patches = torch.from_numpy(inputs["pixel_values"]).to(next(tower.parameters()))
        rows: Tensor = tower(patches, torch.from_numpy(inputs["image_grid_thw"]).to(patches.device)).pooler_output
        return rows

    def _processor_class(self) -> Any:
        return _transformers_module("qwen2_vl", "image_processing_pil_qwen2_vl").Qwen2VLImageProcessorPil


FAMILIES: Mapping[str, type[Family]] = {
    "idefics3": SmolVlm,
    "smolvlm": SmolVlm,
    "qwen3_5": Qwen35,
    "qwen3_5_moe": Qwen35,
}
"""By ``model_type``."""


def _transformers_module(model: str, name: str) -> Any:
    return import_module(f"transformers.models.{model}.{name}")
