"""GGUF files of SmolLM2 models for llama.cpp, converted once into Paceline's cache."""

from __future__ import annotations

import json
import shutil
import sys
from functools import partial
from pathlib import Path
from typing import Any

import gguf
from paceline.engine.loader import resolver
from paceline.engine.loader.identity import fingerprint
from paceline.types.errors import Unavailable
from safetensors.torch import load_file

from bench.lib.machine import ROOT

_FILE = "model.gguf"
_TOOLS = ROOT / ".tools" / "llama" / "bin"


def converted(model: str, quantisation: str) -> str:
    """Return the path of a model in one of llama.cpp's types, converting it on first use."""
    folder = resolver.fetch(model)
    target = resolver.cache_root() / "models" / f"llama-cpp-{quantisation.lower()}-{fingerprint(folder)[:16]}"
    in_python = quantisation in {"F16", "Q8_0"}
    build = partial(_convert, folder, quantisation) if in_python else partial(_quantise, model, quantisation)
    return str(resolver.ensure_built(target, build, partial(print, file=sys.stderr)) / _FILE)


def _quantise(model: str, quantisation: str, staging: Path) -> Path:
    program = shutil.which("llama-quantize", path=_TOOLS) or shutil.which("llama-quantize")
    if program is None:
        raise Unavailable(f"{quantisation} needs llama-quantize; `make .tools/llama` installs it")
    target = staging / "model"
    target.mkdir()
    resolver.run_tool([program, converted(model, "F16"), str(target / _FILE), quantisation], "llama-quantize failed")
    return target


def _convert(folder: Path, quantisation: str, staging: Path) -> Path:
    config = json.loads((folder / "config.json").read_text())
    if config["model_type"] != "llama" or config.get("rope_scaling"):
        raise ValueError("only Llama models without RoPE scaling can be converted to GGUF here")
    target = staging / "model"
    target.mkdir()
    writer = gguf.GGUFWriter(target / _FILE, "llama")
    writer.add_file_type(gguf.LlamaFileType[f"MOSTLY_{quantisation}"])
    _add_architecture(writer, config)
    _add_tokenizer(writer, config, json.loads((folder / "tokenizer.json").read_text(encoding="utf-8")))
    writer.add_chat_template(
        json.loads((folder / "tokenizer_config.json").read_text(encoding="utf-8"))["chat_template"]
    )
    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.LLAMA, config["num_hidden_layers"])
    rotated = {"q_proj": config["num_attention_heads"], "k_proj": config["num_key_value_heads"]}
    for file in sorted(folder.glob("*.safetensors")):
        for name, tensor in load_file(file).items():
            values = tensor.float().numpy()
            if heads := rotated.get(name.split(".")[-2]):
                # llama.cpp's RoPE rotates adjacent pairs, transformers' the two halves of a head.
                values = values.reshape(heads, 2, -1, *values.shape[1:]).swapaxes(1, 2).reshape(values.shape)
            kind = gguf.GGMLQuantizationType[quantisation if values.ndim == 2 else "F32"]
            mapped = names.get_name(name, try_suffixes=(".weight", ".bias"))
            if mapped is None:
                raise ValueError(f"tensor {name} has no GGUF name")
            writer.add_tensor(mapped, gguf.quantize(values, kind), raw_dtype=kind)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return target


def _add_architecture(writer: gguf.GGUFWriter, config: dict[str, Any]) -> None:
    writer.add_block_count(config["num_hidden_layers"])
    writer.add_context_length(config["max_position_embeddings"])
    writer.add_embedding_length(config["hidden_size"])
    writer.add_feed_forward_length(config["intermediate_size"])
    writer.add_head_count(config["num_attention_heads"])
    writer.add_head_count_kv(config["num_key_value_heads"])
    writer.add_layer_norm_rms_eps(config["rms_norm_eps"])
    writer.add_rope_freq_base(config["rope_theta"])


def _add_tokenizer(writer: gguf.GGUFWriter, config: dict[str, Any], tokenizer: dict[str, Any]) -> None:
    added = {token["content"]: token["id"] for token in tokenizer["added_tokens"]}
    ids = tokenizer["model"]["vocab"] | added
    tokens = sorted(ids, key=ids.get)
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("smollm")
    writer.add_token_list(tokens)
    writer.add_token_types([gguf.TokenType.CONTROL if token in added else gguf.TokenType.NORMAL for token in tokens])
    merges = tokenizer["model"]["merges"]
    writer.add_token_merges([merge if isinstance(merge, str) else " ".join(merge) for merge in merges])
    writer.add_bos_token_id(config["bos_token_id"])
    writer.add_eos_token_id(config["eos_token_id"])
    writer.add_add_bos_token(False)
