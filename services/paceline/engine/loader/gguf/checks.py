"""Quick checks of GGUF models, which need neither their weights nor torch."""

import re
from collections.abc import Callable, Sequence
from pathlib import Path

from paceline.common.types.errors import Described, InvalidRequest, Unsupported
from paceline.engine.loader.checkpoint.model_files import BLOCK_FORMATS, CONFIG, FROM_GGUF, MIXED_ARCHITECTURES
from paceline.engine.loader.gguf.header import Header, read_header
from paceline.engine.loader.gguf.ollama import translate
from paceline.engine.loader.gguf.origin import naming_an_equivalent
from paceline.engine.loader.gguf.settings import USE_SAFETENSORS, build_config, read_chat_templates, read_sampling
from paceline.engine.loader.gguf.vocabulary import read_vocabulary
from paceline.text.tokenizer_config import CONFIG_FILE

_EMBEDDING = "token_embd.weight"
_OUTSIDE_LAYERS = {"token_embd", "position_embd", "output_norm", "token_embd_norm", "output", "rope_freqs"}
_OUTSIDE_LAYERS |= {"per_layer_token_embd", "per_layer_model_proj", "per_layer_proj_norm"}
_LAYER_TENSOR = re.compile(r"blk\.([0-9]{1,9})\.(.+)")
_EXPERT_INDEX = re.compile(r"\[\d+\]$")  # of experts that are stored one by one
_MIXED_LAYER_TENSOR = re.compile(
    r"""
    ( attn_(norm|q|k|v|qkv|qkv_gate|gate|q_norm|k_norm|output|sinks)
    | ffn_(norm|(gate|up|down|gate_up|gate_inp)(_exps|_shexp)?)
    | ssm_(a|alpha|beta|beta_alpha|ba|conv1d|dt|in|norm|out)
    | post_attention_norm|(pre|post)_ffw_norm(_[12])?|post_norm|inp_gate|proj|layer_output_scale
    | shortconv|nextn
    )(\..+)?
    """,
    re.VERBOSE,
)
_WITH_BIASES = {"qwen2", "gpt2"}
_DECAY_RATES = "ssm_a"  # the only tensor whose name has no suffix
_CACHE_FOLDER = re.compile(r"gguf(-blocks)?-[0-9a-f]{32}")
# What transformers' conversion left in tokenizer.json where it went wrong: a pre-tokenizer that loses a leading space,
# and control tokens whose full-width bar is spelt in bytes.
_FAULTY_TOKENIZER = re.compile('"type": ?"Metaspace"|"<ï½ľ[^"]+ï½ľ>"'.encode())


def check_header(files: Sequence[Path]) -> Header:
    """Raise InvalidRequest or Unsupported if the header of these shards shows that they cannot be served."""
    return check_stored_header(read_header(files))


def check_stored_header(stored: Header) -> Header:
    """Return the header in llama.cpp's layout. Raises as ``check_header``."""
    with naming_an_equivalent(stored.metadata):
        header = translate(stored)
        config = build_config(header.metadata, tied=False)
        read_vocabulary(header.metadata)
        read_sampling(header.metadata)
        read_chat_templates(header.metadata)
        _check_tensors(header, config["vocab_size"])
    return header


def _check_tensors(header: Header, vocab_size: int) -> None:
    """The conversion compares every name and shape with transformers' model. This finds the common faults sooner."""
    embedding, architecture = header.tensors.get(_EMBEDDING), header.metadata["general.architecture"]
    if embedding is None or embedding.shape[0] != vocab_size:
        got = Described("no such tensor") if embedding is None else embedding.shape[0]
        raise InvalidRequest(_EMBEDDING, expected=f"a row for each of {vocab_size} tokens", got=got)
    layers: dict[int, set[str]] = {}
    for name in header.tensors:
        in_layer = _LAYER_TENSOR.fullmatch(name)
        stem, _, suffix = _EXPERT_INDEX.sub("", name).rpartition(".")
        has_known_stem = _is_known_in_layers(architecture, in_layer[2]) if in_layer else stem in _OUTSIDE_LAYERS
        if not has_known_stem or not _has_known_suffix(architecture, suffix):
            raise Unsupported("model", got=Described(f"the tensor {name}"), hint=USE_SAFETENSORS)
        if in_layer:
            layers.setdefault(int(in_layer[1]), set()).add(in_layer[2])
    key = f"{architecture}.block_count"
    head_layers = header.metadata.get(f"{architecture}.nextn_predict_layers", 0)  # some files omit their tensors
    if len(layers) not in (header.metadata[key], header.metadata[key] - head_layers):
        raise InvalidRequest(key, expected=f"the {len(layers)} layers that have tensors", got=header.metadata[key])
    if architecture in MIXED_ARCHITECTURES:
        return
    kinds = set[str]().union(*layers.values())
    for index in range(len(layers)):
        for kind in sorted(kinds - layers.get(index, set())):
            expected = "the same tensors in every layer"
            raise InvalidRequest("model", expected=expected, got=Described(f"no blk.{index}.{kind}"))


def _is_known_in_layers(architecture: str, kind: str) -> bool:
    """Layers of several kinds cannot be compared with each other, so their tensors are checked by name."""
    return architecture not in MIXED_ARCHITECTURES or bool(_MIXED_LAYER_TENSOR.fullmatch(kind))


def _has_known_suffix(architecture: str, suffix: str) -> bool:
    if architecture in MIXED_ARCHITECTURES:
        return suffix in ("weight", "bias", "scale", _DECAY_RATES)
    return suffix == "weight" or (suffix == "bias" and architecture in _WITH_BIASES)


def check_earlier_conversion(folder: Path, progress: Callable[[str], None]) -> None:
    """Warn about a folder that an earlier release made from a GGUF file. Raise InvalidRequest if it tokenizes wrongly.

    Such a folder cannot be repaired, because it lacks the file's token types.
    """
    converted = _CACHE_FOLDER.fullmatch(folder.resolve().name) or BLOCK_FORMATS.encode() in _content(folder / CONFIG)
    if not converted or FROM_GGUF.encode() in _content(folder / CONFIG_FILE):
        return
    origin, remedy = "an earlier release converted it from a GGUF file", "pass that file instead"
    if _FAULTY_TOKENIZER.search(_content(folder / "tokenizer.json")):
        raise InvalidRequest("model", problem=f"the tokenizer in {folder} is faulty, because {origin}", hint=remedy)
    progress(f"warning: {folder} may lack stop tokens and sampling defaults: {origin}; {remedy}")


def _content(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError:  # the loader reports it
        return b""
