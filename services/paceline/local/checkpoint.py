"""What is known about a model before its weights are downloaded."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Self

from paceline.engine.loader.checkpoint.cache_shape import dimension
from paceline.engine.loader.checkpoint.model_files import CONFIG, read_json
from paceline.engine.loader.footprint import file_bytes, footprint
from paceline.engine.loader.resolver import LocalModel


@dataclass(frozen=True, slots=True)
class Checkpoint:
    config: Mapping[str, Any]  # of its language model
    parameters: int
    quantised_bytes: int = 0  # if vLLM loads it quantised as it is stored, which excludes GGUF files

    @classmethod
    def read(cls, model: LocalModel) -> Self:
        config = read_json(model.folder / CONFIG)
        if isinstance(nested := config.get("text_config") or config.get("transformer_layer_config"), dict):
            config |= nested
        is_quantised = config.get("quantization_config") or (model.folder / "hf_quant_config.json").is_file()
        quantised_bytes = file_bytes(model) if is_quantised and model.gguf is None else 0
        return cls(config, footprint(model, "bfloat16").parameters, quantised_bytes)

    def size(self, *names: str) -> int:
        """Return the first of these dimensions that the configuration has, or 0."""
        return dimension(self.config, *names, default=0)

    @property
    def max_context(self) -> int:
        return self.size("max_position_embeddings", "n_positions")

    @property
    def rope_type(self) -> str:
        rope = self.config.get("rope_scaling") or self.config.get("rope_parameters")
        return str(rope.get("rope_type") or rope.get("type")) if isinstance(rope, dict) else "default"

    def divides_among(self, tensor_parallel_size: int) -> bool:
        return self.size("num_attention_heads", "n_head") % tensor_parallel_size == 0
