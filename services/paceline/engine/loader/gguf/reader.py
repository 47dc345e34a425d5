"""Reads GGUF files as unquantised transformers models. Every tensor and setting is converted or rejected by name.

transformers reads a single file and randomly initialises whatever is missing, so shards are joined first and the
loading report is checked. It also prefers neighbouring files, and a file of the same name in the working directory, so
it gets an absolute path in an otherwise empty folder.
"""

import tempfile
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import gguf
import numpy as np
import torch
from transformers import AutoConfig, AutoModelForCausalLM, GgufConfig
from transformers.modeling_rope_utils import ROPE_INIT_FUNCTIONS

from paceline.common.types.errors import Unsupported
from paceline.engine.loader.checkpoint.model_files import MIXED_ARCHITECTURES
from paceline.engine.loader.checkpoint.weights import as_invalid_request, empty_model, require_exact_weights
from paceline.engine.loader.gguf.header import Header, TensorEntry, read_header
from paceline.engine.loader.gguf.ollama import translate
from paceline.engine.loader.gguf.settings import USE_SAFETENSORS, build_config

FLOATS = {"F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16}  # others are dequantised to bfloat16
_HEAD = "output.weight"
ROPE_FACTORS = "rope_freqs.weight"  # divisors of the rotary frequencies
_LLAMA3 = {"low_freq_factor": 1.0, "high_freq_factor": 4.0, "original_max_position_embeddings": 8192}
# Architectures that transformers cannot read from GGUF. Their tensors are named and ordered like Llama's.
LLAMA_VARIANTS = {"mistral3", "smollm3", "granite"}


def read_gguf(files: Sequence[Path], workspace: Path) -> Any:
    """Return the model in these shards. ``workspace`` needs disk space for all of them.

    Raises InvalidRequest or Unsupported, naming what cannot be converted.
    """
    header = translate(read_header(files))
    with as_invalid_request(files[0]), tempfile.TemporaryDirectory(dir=workspace) as folder:
        joined = Path(folder).resolve() / "model.gguf"
        if len(files) == 1:
            joined.symlink_to(files[0].resolve())
        else:
            _join([gguf.GGUFReader(path) for path in files], joined)
        return _read(header, joined)


def _join(readers: Sequence[Any], target: Path) -> None:
    """Write all shards' tensors into one file, with the first shard's settings."""
    first = readers[0]
    writer = gguf.GGUFWriter(target, first.fields["general.architecture"].contents())
    for name, field in first.fields.items():
        if name != "general.architecture" and not name.startswith(("GGUF.", "split.")):
            writer.add_key_value(name, field.contents(), field.types[0], sub_type=field.types[-1])
    tensors = [tensor for reader in readers for tensor in reader.tensors]
    for tensor in tensors:
        data = tensor.data
        writer.add_tensor_info(tensor.name, data.shape, data.dtype, data.nbytes, tensor.tensor_type)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_ti_data_to_file()
    for tensor in tensors:
        writer.write_tensor_data(tensor.data)
    writer.close()


def map_tensor(tensor: TensorEntry) -> np.ndarray[Any, Any]:
    """Map a tensor's values, or the bytes of its rows if NumPy lacks its type."""
    data = np.memmap(tensor.path, np.uint8, "r", tensor.start, (tensor.num_bytes,))
    return data.view({"F32": "<f4", "F16": "<f2"}.get(tensor.type_name, "u1")).reshape(*tensor.shape[:-1], -1)


def read_config(header: Header) -> Any:
    architecture, tensors = header.metadata["general.architecture"], header.tensors
    arguments = build_config(header.metadata, tied=_HEAD not in tensors)
    if architecture in LLAMA_VARIANTS | MIXED_ARCHITECTURES:  # the defaults suit one vocabulary
        arguments = dict.fromkeys(("bos_token_id", "eos_token_id", "pad_token_id")) | arguments
    factors = torch.tensor(map_tensor(tensors[ROPE_FACTORS])) if ROPE_FACTORS in tensors else None
    if architecture == "gemma4":
        return AutoConfig.for_model(**_complete_gemma4(arguments, header, factors))
    config: Any = AutoConfig.for_model(**arguments)
    if factors is not None:
        config.rope_parameters = _scaled_rope(config, factors)
    return config


def _complete_gemma4(arguments: dict[str, Any], header: Header, factors: torch.Tensor | None) -> dict[str, Any]:
    """Add the settings that only the tensors show. Huge RoPE factors stop the dimensions that are not rotated."""
    if factors is None or not torch.equal(factors == 1, torch.arange(len(factors)) < (factors < 1e20).sum()):
        problem = "these RoPE factors differ from Gemma 4's, which are the only supported ones"
        raise Unsupported(ROPE_FACTORS, problem=problem, hint=USE_SAFETENSORS)
    ropes, first_full = arguments["rope_parameters"], arguments["layer_types"].index("full_attention")
    proportional = {"rope_type": "proportional", "partial_rotary_factor": int((factors == 1).sum()) / len(factors)}
    return arguments | {
        "rope_parameters": ropes | {"full_attention": ropes["full_attention"] | proportional},
        "attention_k_eq_v": not any(f"blk.{first_full}.attn_{kind}.weight" in header.tensors for kind in ("v", "qkv")),
        "vocab_size_per_layer_input": arguments["vocab_size"],
    }


def _read(header: Header, path: Path) -> Any:
    metadata, tensors, config = header.metadata, header.tensors, read_config(header)
    if has_experts(config):
        problem = "a mixture of experts cannot be expanded from a GGUF file"
        raise Unsupported("model", problem=problem, hint="use its safetensors version")
    empty_model(config, header.tensor_sizes)
    auto: Any = AutoModelForCausalLM
    model, report = auto.from_pretrained(
        str(path.parent), gguf_file=str(path), config=config, output_loading_info=True, ignore_mismatched_sizes=True,
        dtype=expanded_dtype(header), quantization_config=GgufConfig(dequantize=True),
    )  # fmt: skip
    known = {
        ROPE_FACTORS,
        *gguf_names(model.state_dict(), metadata["general.architecture"], config.num_hidden_layers).values(),
    }
    require_exact_weights(
        missing=report["missing_keys"], mismatched=report["mismatched_keys"], unexpected=tensors.keys() - known
    )
    return model


def expanded_dtype(header: Header) -> torch.dtype:
    """Choose a dtype from the matrices' actual types, ignoring the declared file type."""
    kinds = {tensor.type_name for tensor in header.tensors.values() if len(tensor.shape) > 1}
    if not kinds <= FLOATS.keys():
        return torch.bfloat16
    return FLOATS[kinds.pop()] if len(kinds) == 1 else torch.float32


def has_experts(config: Any) -> bool:
    is_mixture = config.model_type in {"mixtral", "qwen3_moe", "qwen3_5_moe_text", "gpt_oss"}
    return is_mixture or getattr(config, "enable_moe_block", False)


def gguf_names(names: Iterable[str], architecture: str, layers: int) -> dict[str, str]:
    """Map transformers' tensor names to those in a GGUF file, where they have one."""
    kinds = {name: kind for kind, name in gguf.MODEL_ARCH_NAMES.items()}
    mapping = gguf.get_tensor_name_map(kinds[architecture], layers)
    return {name: found for name in names if (found := mapping.get_name(name, try_suffixes=(".weight", ".bias")))}


def _scaled_rope(config: Any, factors: torch.Tensor) -> dict[str, Any]:
    """Recover Llama 3's RoPE scaling parameters from the factors, which are all that GGUF stores of them."""
    plain = config.rope_parameters
    scaled = {**plain, "rope_type": "llama3", "factor": float(factors.max()), **_LLAMA3}
    steps = torch.arange(0, config.head_dim, 2).float() / config.head_dim
    config.rope_parameters = scaled
    frequencies, _ = ROPE_INIT_FUNCTIONS["llama3"](config, torch.device("cpu"))
    expected = plain["rope_theta"] ** -steps / frequencies
    known = factors.shape == expected.shape and torch.allclose(factors, expected, rtol=1e-3)
    if plain["rope_type"] != "default" or not known:
        problem = "these RoPE factors differ from Llama 3's, which are the only supported ones"
        raise Unsupported(ROPE_FACTORS, problem=problem, hint="use the model's safetensors version")
    return scaled
