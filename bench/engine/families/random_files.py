"""Writes GGUF files with random weights. The embedding dominates the states, so tokens spread over the experts."""

import hashlib
import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

import gguf
import numpy as np
from paceline.engine.loader import cache_folder
from tokenizers.pre_tokenizers import ByteLevel

from bench.engine.families.shapes import FILES, Shapes
from bench.lib.progress import log_elapsed

Array = np.ndarray[Any, Any]

_POOL_BLOCKS = 100_003  # a tensor repeats this many, a prime
_LAYER_GAIN = 0.3
_UNIT_SPREADS = {"Q4_K": 250, "Q6_K": 1370, "Q8_0": 74, "MXFP4": 5.8}  # of random blocks whose scale is 1
_CONSTANTS = {"ssm_a": -0.1, "output_norm.weight": 0.02, "attn_q_norm.weight": 0.1}  # by the end of a tensor's name


def random_file(model: str) -> Path:
    """Return the file of one of ``FILES``, writing it on first use."""
    shapes, name = FILES[model], f"{model}.gguf"

    def build(staging: Path) -> Path:
        log_elapsed(f"writing {name}")
        (staging / "model").mkdir()
        _write(staging / "model" / name, shapes)
        return staging / "model"

    target = cache_folder.cache_root() / "models" / f"random-{hashlib.sha256(repr(shapes).encode()).hexdigest()[:16]}"
    return cache_folder.ensure_built(target, build, log_elapsed) / name


def _write(path: Path, shapes: Shapes) -> None:
    writer, rng = gguf.GGUFWriter(path, shapes.architecture), np.random.default_rng(0)
    add: dict[type, Callable[[str, Any], None]] = {
        int: writer.add_uint32, float: writer.add_float32, str: writer.add_string, list: writer.add_array
    }  # fmt: skip
    settings = {f"{shapes.architecture}.{key}": value for key, value in shapes.settings.items()}
    for key, value in (settings | _vocabulary(shapes.tensors["token_embd.weight"][1][0])).items():
        add[type(value)](key, value)
    for name, (kind, shape) in shapes.tensors.items():
        block_size, block_bytes = gguf.GGML_QUANT_SIZES[gguf.GGMLQuantizationType[kind]]
        num_bytes = math.prod(shape) // block_size * block_bytes
        writer.add_tensor_info(name, shape, np.dtype(np.float32), num_bytes, gguf.GGMLQuantizationType[kind])
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_ti_data_to_file()
    for name, (kind, shape) in shapes.tensors.items():
        spread = 1 if "token_embd" in name else _LAYER_GAIN / math.sqrt(shape[-1])
        data = _floats(rng, name, shape, spread) if kind == "F32" else _blocks(rng, kind, shape, spread)
        writer.write_tensor_data(data)
    writer.close()


def _vocabulary(size: int) -> dict[str, Any]:
    tokens = ["<|endoftext|>", *sorted(ByteLevel.alphabet()), "ab"]
    tokens += [f"t{index}" for index in range(size - len(tokens))]
    settings = {
        "model": "gpt2",
        "pre": "gpt-2",
        "tokens": tokens,
        "merges": ["a b"],
        "bos_token_id": 0,
        "eos_token_id": 0,
    }
    return {f"tokenizer.ggml.{key}": value for key, value in settings.items()}


def _floats(rng: np.random.Generator, name: str, shape: tuple[int, ...], spread: float) -> Array:
    if name == "rope_freqs.weight":  # Gemma 4 rotates a quarter of each head
        return np.where(np.arange(shape[0]) < shape[0] // 4, 1, 1e30).astype(np.float32)
    if name.endswith(("norm.weight", "scale.weight", "ssm_a")):
        return np.full(shape, next((value for end, value in _CONSTANTS.items() if name.endswith(end)), 1), np.float32)
    return rng.normal(0, spread, shape).astype(np.float32)


def _blocks(rng: np.random.Generator, kind: str, shape: tuple[int, ...], spread: float) -> Array:
    block_size, block_bytes = gguf.GGML_QUANT_SIZES[gguf.GGMLQuantizationType[kind]]
    pool, scale = rng.integers(256, size=(_POOL_BLOCKS, block_bytes), dtype=np.uint8), spread / _UNIT_SPREADS[kind]
    halves = np.array([scale, 7.5 * scale], np.float16).view(np.uint8)  # the second centres Q4_K
    if kind == "MXFP4":
        pool[:, 0] = round(128 + math.log2(scale))
    elif kind == "Q4_K":
        pool[:, :4] = halves
    else:
        pool[:, slice(-2, None) if kind == "Q6_K" else slice(2)] = halves[:2]
    return np.resize(pool, (*shape[:-1], shape[-1] // block_size * block_bytes))
