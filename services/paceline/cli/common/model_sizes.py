"""Model dimensions by name or folder."""

import json
from dataclasses import dataclass
from typing import Any

from paceline.common.files.paths import expand_path
from paceline.common.types.errors import InvalidRequest, reason_of
from paceline.engine.loader.names import ModelName


@dataclass(frozen=True, slots=True)
class ModelSize:
    """The dimensions that determine how many bytes are stored per token."""

    layers: int
    width: int  # hidden size
    kv_width: int  # KV heads times head size; 0 if unknown


_BUILTIN_MODELS = {
    "demo": ModelSize(30, 576, 192),
    "HuggingFaceTB/SmolLM2-135M-Instruct": ModelSize(30, 576, 192),
    "HuggingFaceTB/SmolLM2-360M-Instruct": ModelSize(32, 960, 320),
    "HuggingFaceTB/SmolLM2-1.7B-Instruct": ModelSize(24, 2048, 2048),
    "HuggingFaceTB/SmolLM3-3B": ModelSize(36, 2048, 512),
    "Qwen/Qwen3-0.6B": ModelSize(28, 1024, 1024),
    "Qwen/Qwen3-1.7B": ModelSize(28, 2048, 1024),
    "Qwen/Qwen3-4B": ModelSize(36, 2560, 1024),
    "Qwen/Qwen3-8B": ModelSize(36, 4096, 1024),
    "Qwen/Qwen3-14B": ModelSize(40, 5120, 1024),
    "Qwen/Qwen3-32B": ModelSize(64, 5120, 1024),
    "meta-llama/Llama-3.2-1B-Instruct": ModelSize(16, 2048, 512),
    "meta-llama/Llama-3.2-3B-Instruct": ModelSize(28, 3072, 1024),
    "meta-llama/Llama-3.1-8B-Instruct": ModelSize(32, 4096, 1024),
    "meta-llama/Llama-3.1-70B-Instruct": ModelSize(80, 8192, 1024),
    "meta-llama/Llama-3.3-70B-Instruct": ModelSize(80, 8192, 1024),
    "mistralai/Mistral-7B-Instruct-v0.3": ModelSize(32, 4096, 1024),
}
BUILTIN_MODEL_NAMES = ", ".join(_BUILTIN_MODELS)


def model_size(name: str, fallback_option: str) -> ModelSize:
    """Return the dimensions of a built-in model or a local folder, without downloading anything.

    Raises InvalidRequest for other names and for an incomplete config.json. The error suggests ``fallback_option``.
    """
    model = ModelName(name)
    if builtin := _BUILTIN_MODELS.get(str(model.hub_id or name)):
        return builtin
    path = (model.local_path or expand_path(name)) / "config.json"
    try:
        fields = json.loads(path.read_bytes())
        text = fields.get("text_config") or fields
        return ModelSize(int(text["num_hidden_layers"]), int(text["hidden_size"]), _kv_width(text))
    except OSError as error:
        expected = f"a folder with config.json, or one of {BUILTIN_MODEL_NAMES}"
        raise InvalidRequest("model", expected=expected, got=name, hint=f"or give {fallback_option}") from error
    except (ValueError, KeyError, TypeError, AttributeError, ZeroDivisionError) as error:
        problem = f"num_hidden_layers and hidden_size cannot be read from it: {reason_of(error)}"
        raise InvalidRequest(str(path), problem=problem, hint=f"pass {fallback_option} instead") from error


def _kv_width(text: dict[str, Any]) -> int:
    heads = text.get("num_attention_heads")
    if not heads or text.get("kv_lora_rank"):  # latent attention does not cache plain keys and values
        return 0
    return int(text.get("num_key_value_heads") or heads) * int(text.get("head_dim") or text["hidden_size"] // heads)
