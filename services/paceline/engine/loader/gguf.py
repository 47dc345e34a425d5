"""Reads GGUF files as unquantised transformers models. Every tensor and setting is converted or rejected by name.

transformers reads a single file and randomly initialises whatever is missing, so shards are joined first and the
loading report is checked. It also prefers neighbouring files, and a file of the same name in the working directory, so
it gets an absolute path in an otherwise empty folder.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import gguf
import torch
from tokenizers import pre_tokenizers
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer, GgufConfig
from transformers.integrations.gguf.gguf_tokenizer_mapping import GGUF_PRE_TOKENIZER_SPLITS
from transformers.modeling_rope_utils import ROPE_INIT_FUNCTIONS

from paceline.engine.loader.gguf_settings import build_config, gguf_eos_token_ids, require_tokenizer
from paceline.engine.loader.weights import as_invalid_request, empty_model, require_exact_weights
from paceline.types.errors import InvalidRequest, Unsupported

_FLOATS = {"F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16}  # others are dequantised to bfloat16
_HEAD = "output.weight"
ROPE_FACTORS = "rope_freqs.weight"  # divisors of the rotary frequencies
_LLAMA3 = {"low_freq_factor": 1.0, "high_freq_factor": 4.0, "original_max_position_embeddings": 8192}
# Pre-tokenizers that split like GPT-2's, and those that also split off each digit.
_AS_GPT2 = {"gpt-2", "mpt", "olmo", "jais"}
_SPLIT_DIGITS = {"smollm", "starcoder", "refact", "command-r", "codeshell", "exaone"}
# Pre-tokenizers that skip BPE merges for words in the vocabulary, and add BOS by default.
_IGNORE_MERGES = {
    "falcon-h1", "falcon3", "jina-v5-nano", "lfm2", "llama-bpe", "llama-v3", "llama3", "midm-2.0", "pixtral", "tekken"
}  # fmt: skip


def read_gguf(files: Sequence[Path], workspace: Path) -> tuple[Any, Any]:
    """Return the model and tokenizer in these shards. ``workspace`` needs disk space for all of them.

    Raises InvalidRequest or Unsupported, naming what cannot be converted.
    """
    with as_invalid_request(files[0]), tempfile.TemporaryDirectory(dir=workspace) as folder:
        readers = open_shards(files)
        joined = Path(folder).resolve() / "model.gguf"
        if len(files) == 1:
            joined.symlink_to(files[0].resolve())
        else:
            _join(readers, joined)
            readers = [gguf.GGUFReader(joined)]
        return _read(readers[0], joined)


def open_shards(files: Sequence[Path]) -> list[Any]:
    """Check that the shards are complete and in order, and that only the first one has settings."""
    readers, first = [gguf.GGUFReader(path) for path in files], files[0]
    for index, reader in enumerate(readers):
        count, number = (
            field.contents() if (field := reader.fields.get(name)) else default
            for name, default in (("split.count", 1), ("split.no", 0))
        )
        if (count or 1, number) != (len(readers), index):
            expected = f"{count} files named {first.stem}-00001-of-{count:05}.gguf and so on"
            raise InvalidRequest("split.count", expected=expected, got=f"{len(readers)}")
        for name in sorted(reader.fields.keys() - readers[0].fields.keys()):
            hint = "settings are read only from the first shard"
            raise Unsupported(name, got=reader.fields[name].contents(), hint=hint)
    return readers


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


def read_metadata(reader: Any) -> dict[str, Any]:
    return {name: field.contents() for name, field in reader.fields.items()}


def read_config(metadata: Mapping[str, Any], tensors: Mapping[str, Any]) -> Any:
    arguments = build_config(metadata, tied=_HEAD not in tensors)
    require_tokenizer(metadata, pre_tokenizers={*_AS_GPT2, *_SPLIT_DIGITS, *GGUF_PRE_TOKENIZER_SPLITS})
    config: Any = AutoConfig.for_model(**arguments)
    if ROPE_FACTORS in tensors:
        config.rope_parameters = _scaled_rope(config, torch.tensor(tensors[ROPE_FACTORS].data))
    return config


def _read(reader: Any, path: Path) -> tuple[Any, Any]:
    metadata, tensors = read_metadata(reader), {tensor.name: tensor for tensor in reader.tensors}
    config = read_config(metadata, tensors)
    if has_experts(config):
        raise Unsupported("model", got="expanding a mixture of experts from GGUF", hint="use its safetensors version")
    empty_model(config, [int(tensor.n_elements) for tensor in reader.tensors])
    auto: Any = AutoModelForCausalLM
    model, report = auto.from_pretrained(
        str(path.parent), gguf_file=str(path), config=config, output_loading_info=True, ignore_mismatched_sizes=True,
        dtype=_dtype(reader), quantization_config=GgufConfig(dequantize=True),
    )  # fmt: skip
    known = {
        ROPE_FACTORS,
        *gguf_names(model.state_dict(), metadata["general.architecture"], config.num_hidden_layers).values(),
    }
    require_exact_weights(
        missing=report["missing_keys"], mismatched=report["mismatched_keys"], unexpected=tensors.keys() - known
    )
    model.generation_config.eos_token_id = gguf_eos_token_ids(metadata) or None
    return model, read_tokenizer(metadata, path)


def _dtype(reader: Any) -> torch.dtype:
    """Choose a dtype from the matrices' actual types, ignoring the declared file type."""
    kinds = {tensor.tensor_type.name for tensor in reader.tensors if len(tensor.shape) > 1}
    if not kinds <= _FLOATS.keys():
        return torch.bfloat16
    return _FLOATS[kinds.pop()] if len(kinds) == 1 else torch.float32


def has_experts(config: Any) -> bool:
    return config.model_type in {"mixtral", "qwen3_moe"}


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
        raise Unsupported(
            ROPE_FACTORS, got="factors that are not Llama 3's", hint="use the model's safetensors version"
        )
    return scaled


def read_tokenizer(metadata: Mapping[str, Any], path: Path) -> Any:
    """``path`` is absolute, in an otherwise empty folder."""
    kind = metadata.get("tokenizer.ggml.pre")
    ignore_merges = metadata["tokenizer.ggml.model"] == "gpt2" and kind in _IGNORE_MERGES
    options = {"add_bos_token": True} if ignore_merges and "tokenizer.ggml.add_bos_token" not in metadata else {}
    tokenizer: Any = AutoTokenizer.from_pretrained(str(path.parent), gguf_file=str(path), **options)
    if kind in _SPLIT_DIGITS:
        tokenizer.backend_tokenizer.pre_tokenizer = pre_tokenizers.Sequence(
            [pre_tokenizers.Digits(individual_digits=True), pre_tokenizers.ByteLevel(add_prefix_space=False)]
        )
    if ignore_merges:
        tokenizer.backend_tokenizer.model.ignore_merges = True
    return tokenizer
