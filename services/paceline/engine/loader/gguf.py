"""GGUF files, split or not, as transformers models: each tensor and each setting is carried over, or refused by name.

The tensors are transformers' affair, which reads one file and makes up what that lacks; so the files of a split model
are joined first, and what became of each tensor is looked at. It prefers what lies beside a file, or bears its name in
the working directory; so it is shown the file alone, by its whole path.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import gguf
import torch
from tokenizers import pre_tokenizers
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer, GgufConfig
from transformers.integrations.gguf.gguf_tokenizer_mapping import GGUF_PRE_TOKENIZER_SPLITS
from transformers.modeling_rope_utils import ROPE_INIT_FUNCTIONS

from paceline.engine.loader.gguf_settings import config_of, ends_of, require_tokenizer
from paceline.engine.loader.weights import empty_model, refusing, require_accounted
from paceline.types.errors import InvalidRequest, Unsupported

_FLOATS = {"F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16}  # others are dequantised to bfloat16
_HEAD, _FACTORS = "output.weight", "rope_freqs.weight"  # by which a rotary embedding's frequencies are divided
_LLAMA3 = {"low_freq_factor": 1.0, "high_freq_factor": 4.0, "original_max_position_embeddings": 8192}
# How text is cut up before it is merged to tokens, where it is as GPT-2 does it, with digits apart or not.
_AS_GPT2 = {"gpt-2", "mpt", "olmo", "jais"}
_DIGITS_APART = {"smollm", "starcoder", "refact", "command-r", "codeshell", "exaone"}
# Where a piece of text that is a token is not merged to it, and a beginning of text is added unless the file says no.
_WHOLE_FIRST = {
    "falcon-h1", "falcon3", "jina-v5-nano", "lfm2", "llama-bpe", "llama-v3", "llama3", "midm-2.0", "pixtral", "tekken"
}  # fmt: skip


def read_gguf(files: Sequence[Path], workspace: Path) -> tuple[Any, Any]:
    """Model and tokenizer of a GGUF model's files, in their order.

    Args:
        workspace: a folder with room for them all.

    Raises InvalidRequest or Unsupported, naming what cannot be carried over.
    """
    with refusing(files[0]), tempfile.TemporaryDirectory(dir=workspace) as folder:
        readers = [gguf.GGUFReader(path) for path in files]
        _require_whole(readers, files[0])
        alone = Path(folder).resolve() / "model.gguf"
        if len(files) == 1:
            alone.symlink_to(files[0].resolve())
        else:
            _join(readers, alone)
            readers = [gguf.GGUFReader(alone)]
        return _read(readers[0], alone)


def _settings(reader: Any) -> dict[str, Any]:
    return {name: field.contents() for name, field in reader.fields.items()}


def _require_whole(readers: Sequence[Any], first: Path) -> None:
    """Raises InvalidRequest if a file says that it is one of several, and these are others; Unsupported if a later one
    has settings of its own."""
    for place, reader in enumerate(readers):
        count, number = (
            field.contents() if (field := reader.fields.get(name)) else default
            for name, default in (("split.count", 1), ("split.no", 0))
        )
        if (count or 1, number) != (len(readers), place):
            expected = f"{count} files named {first.stem}-00001-of-{count:05}.gguf and so on"
            raise InvalidRequest("split.count", expected=expected, got=f"{len(readers)}")
        for name in sorted(reader.fields.keys() - readers[0].fields.keys()):
            hint = "settings are read of a model's first file"
            raise Unsupported(name, got=reader.fields[name].contents(), hint=hint)


def _join(readers: Sequence[Any], target: Path) -> None:
    """Write the tensors of all files into one, under the first one's settings."""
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


def _read(reader: Any, path: Path) -> tuple[Any, Any]:
    given = _settings(reader)
    tensors = {tensor.name: tensor for tensor in reader.tensors}
    arguments = config_of(given, tied=_HEAD not in tensors)
    require_tokenizer(given, cuts={*_AS_GPT2, *_DIGITS_APART, *GGUF_PRE_TOKENIZER_SPLITS})
    config: Any = AutoConfig.for_model(**arguments)
    if _FACTORS in tensors:
        config.rope_parameters = _scaled_rope(config, torch.tensor(tensors[_FACTORS].data))
    empty_model(config, [int(tensor.n_elements) for tensor in reader.tensors])
    auto: Any = AutoModelForCausalLM
    model, report = auto.from_pretrained(
        str(path.parent), gguf_file=str(path), config=config, output_loading_info=True, ignore_mismatched_sizes=True,
        dtype=_dtype(reader), quantization_config=GgufConfig(dequantize=True),
    )  # fmt: skip
    known = {_FACTORS, *_names(model, given["general.architecture"])}
    require_accounted(
        missing=report["missing_keys"], misshapen=report["mismatched_keys"], unexpected=tensors.keys() - known
    )
    model.generation_config.eos_token_id = ends_of(given) or None
    return model, _tokenizer(given, path)


def _dtype(reader: Any) -> torch.dtype:
    """One that holds the numbers of a file's matrices, whatever it says of itself."""
    kinds = {tensor.tensor_type.name for tensor in reader.tensors if len(tensor.shape) > 1}
    if not kinds <= _FLOATS.keys():
        return torch.bfloat16
    return _FLOATS[kinds.pop()] if len(kinds) == 1 else torch.float32


def _names(model: Any, architecture: str) -> Iterator[str]:
    """What GGUF calls a model's tensors."""
    kinds = {name: kind for kind, name in gguf.MODEL_ARCH_NAMES.items()}
    names = gguf.get_tensor_name_map(kinds[architecture], model.config.num_hidden_layers)
    for name in model.state_dict():
        found = names.get_name(name, try_suffixes=(".weight", ".bias"))
        if found is not None:
            yield found


def _scaled_rope(config: Any, factors: torch.Tensor) -> dict[str, Any]:
    """The parameters behind a file's factors, which are all it says of Llama 3's scaling. Raises Unsupported for those
    of another."""
    plain = config.rope_parameters
    scaled = {**plain, "rope_type": "llama3", "factor": float(factors.max()), **_LLAMA3}
    steps = torch.arange(0, config.head_dim, 2).float() / config.head_dim
    config.rope_parameters = scaled
    frequencies, _ = ROPE_INIT_FUNCTIONS["llama3"](config, torch.device("cpu"))
    expected = plain["rope_theta"] ** -steps / frequencies
    known = factors.shape == expected.shape and torch.allclose(factors, expected, rtol=1e-3)
    if plain["rope_type"] != "default" or not known:
        raise Unsupported(_FACTORS, got="factors that are not Llama 3's", hint="take the model in safetensors")
    return scaled


def _tokenizer(given: Mapping[str, Any], path: Path) -> Any:
    kind = given.get("tokenizer.ggml.pre")
    whole_first = given["tokenizer.ggml.model"] == "gpt2" and kind in _WHOLE_FIRST
    options = {"add_bos_token": True} if whole_first and "tokenizer.ggml.add_bos_token" not in given else {}
    tokenizer: Any = AutoTokenizer.from_pretrained(str(path.parent), gguf_file=str(path), **options)
    if kind in _DIGITS_APART:
        tokenizer.backend_tokenizer.pre_tokenizer = pre_tokenizers.Sequence(
            [pre_tokenizers.Digits(individual_digits=True), pre_tokenizers.ByteLevel(add_prefix_space=False)]
        )
    if whole_first:
        tokenizer.backend_tokenizer.model.ignore_merges = True
    return tokenizer
