"""Translates GGUF metadata to a transformers configuration.

transformers reads the common settings and ignores the rest. Here an unknown setting is an error, because it could
change every logit.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any

from paceline.engine.loader.model_files import GGUF_ARCHITECTURES
from paceline.types.errors import InvalidRequest, Unsupported

_IGNORED = {"rope.scaling.finetuned", "tensor_data_layout"}
_TOKENIZER = "tokenizer.ggml."
_READ_BY_TRANSFORMERS = {
    "add_bos_token", "add_eos_token", "merges", "model", "pre", "scores", "token_type", "token_type_count", "tokens",
}  # fmt: skip
_EOS_KEYS = ("eos_token_id", "eot_token_id", "eom_token_id")
_END_OF_TURN_TOKENS = {"<|eot_id|>", "<|im_end|>", "<|end|>", "<end_of_turn>"}
_CONTROL = 3  # GGUF token type
_DEFAULT_THETA = 10000.0  # llama.cpp's default
# The 27B models, recognised by their depth, do not scale attention scores by head_dim.
_GEMMA2_27B_LAYERS = 46
_GEMMA3_27B_LAYERS = 62
_USE_SAFETENSORS = "use the model's safetensors version"


class Settings:
    """The metadata under one prefix. Tracks which keys were read, so that ``finish`` can reject the others."""

    def __init__(self, metadata: Mapping[str, Any], prefix: str, ignored: Collection[str] = _IGNORED) -> None:
        self.prefix = prefix
        self._values = {name.removeprefix(prefix): value for name, value in metadata.items() if name.startswith(prefix)}
        self._used = set(ignored)

    def number(self, name: str, default: float | None = None) -> Any:
        """Raises InvalidRequest if the value is not a number, or is missing and has no default."""
        self._used.add(name)
        value = self._values.get(name, default)
        if isinstance(value, bool) or not isinstance(value, int | float):
            raise InvalidRequest(self.prefix + name, expected="a number", got=value)
        return value

    def get(self, name: str) -> Any:
        self._used.add(name)
        return self._values.get(name)

    def expect(self, name: str, value: object) -> None:
        """Raises Unsupported if the setting is present with another value."""
        self._used.add(name)
        if self._values.get(name, value) != value:
            raise Unsupported(self.prefix + name, got=self._values[name], hint=f"only {value!r} is supported")

    def finish(self) -> None:
        for name in sorted(self._values.keys() - self._used):
            raise Unsupported(self.prefix + name, got=self._values[name], hint=_USE_SAFETENSORS)


def build_config(metadata: Mapping[str, Any], *, tied: bool) -> dict[str, Any]:
    """Return the arguments of ``AutoConfig.for_model``. ``tied`` means that the file has no separate LM head."""
    name = metadata.get("general.architecture")
    if name not in _ARCHITECTURES:
        raise Unsupported("general.architecture", got=name, hint=f"supported in GGUF: {', '.join(_ARCHITECTURES)}")
    if metadata.get("general.type", "model") != "model":
        raise Unsupported("general.type", got=metadata["general.type"], hint="use a file that contains a full model")
    settings = Settings(metadata, f"{name}.")
    tokenizer = Settings(metadata, _TOKENIZER)
    ids = {"bos": "bos", "eos": "eos", "pad": "padding", "unk": "unknown"}
    config = {
        "vocab_size": settings.number("vocab_size", len(tokenizer.get("tokens") or ())),
        "tie_word_embeddings": tied,
        **{f"{ours}_token_id": tokenizer.get(f"{theirs}_token_id") for ours, theirs in ids.items()},
        **_ARCHITECTURES[name](settings),
    }
    settings.finish()
    return {name: value for name, value in config.items() if value is not None}


def require_tokenizer(metadata: Mapping[str, Any], pre_tokenizers: Collection[str]) -> None:
    """Reject tokenizer settings that transformers would misread. ``pre_tokenizers`` lists the supported ones."""
    count = len(metadata.get(f"{_TOKENIZER}tokens") or ())
    ids = {name for name in metadata if name.startswith(_TOKENIZER) and name.endswith("_token_id")}
    for name in sorted(ids):
        if type(metadata[name]) is not int or not 0 <= metadata[name] < count:
            raise InvalidRequest(name, expected=f"one of {count} tokens", got=metadata[name])
    settings = Settings(metadata, _TOKENIZER, _READ_BY_TRANSFORMERS | {name.removeprefix(_TOKENIZER) for name in ids})
    architecture = metadata["general.architecture"]
    sentencepiece = settings.get("model") != "gpt2"
    if not sentencepiece and settings.get("pre") not in pre_tokenizers and architecture != "gpt2":
        raise Unsupported(f"{_TOKENIZER}pre", got=settings.get("pre"), hint=_USE_SAFETENSORS)
    settings.expect("add_space_prefix", sentencepiece and not architecture.startswith("gemma"))
    for name in ("add_sep_token", "remove_extra_whitespaces"):
        settings.expect(name, value=False)
    settings.finish()


def gguf_eos_token_ids(metadata: Mapping[str, Any]) -> list[int]:
    """Return all EOS token ids. Older files do not declare the end-of-turn token, so it is found by its text."""
    eos_ids = {metadata[key] for name in _EOS_KEYS if (key := _TOKENIZER + name) in metadata}
    if f"{_TOKENIZER}eot_token_id" not in metadata:
        tokens, types = (metadata.get(_TOKENIZER + name) or () for name in ("tokens", "token_type"))
        known = zip(tokens, types, strict=False)
        eos_ids |= {
            index for index, (token, kind) in enumerate(known) if kind == _CONTROL and token in _END_OF_TURN_TOKENS
        }
    return sorted(eos_ids)


def _llama(settings: Settings) -> dict[str, Any]:
    settings.expect("expert_count", 0)
    settings.expect("expert_used_count", 0)
    return _decoder(settings)


def _llama_or_mixtral(settings: Settings) -> dict[str, Any]:
    if not settings.number("expert_count", 0):
        return _llama(settings)
    return {**_decoder(settings), **_experts(settings), "model_type": "mixtral"}


def _qwen3_moe(settings: Settings) -> dict[str, Any]:
    inner = settings.number("expert_feed_forward_length")
    experts = {**_experts(settings), "moe_intermediate_size": inner, "norm_topk_prob": True}
    return {**_decoder(settings), **experts, "model_type": "qwen3_moe"}


def _experts(settings: Settings) -> dict[str, Any]:
    settings.expect("expert_shared_feed_forward_length", 0)
    count, used = settings.number("expert_count"), settings.number("expert_used_count", 0)
    if not 0 < used <= count:
        raise InvalidRequest(f"{settings.prefix}expert_count", expected="1 <= expert_used_count <= it", got=count)
    return {"num_local_experts": count, "num_experts_per_tok": used}


def _decoder(settings: Settings) -> dict[str, Any]:
    """Read the settings common to all architectures with rotary embeddings and RMSNorm."""
    heads = settings.number("attention.head_count")
    width = settings.number("embedding_length")
    head_dim = settings.number("attention.key_length", settings.number("rope.dimension_count", width // heads))
    for name in ("rope.dimension_count", "attention.value_length"):
        settings.expect(name, head_dim)
    settings.expect("attention.causal", value=True)
    context = settings.number("context_length")
    return {
        "model_type": "llama",
        "max_position_embeddings": context,
        "num_hidden_layers": settings.number("block_count"),
        "hidden_size": width,
        "intermediate_size": settings.number("feed_forward_length"),
        "num_attention_heads": heads,
        "num_key_value_heads": settings.number("attention.head_count_kv", heads),
        "head_dim": head_dim,
        "rms_norm_eps": settings.number("attention.layer_norm_rms_epsilon"),
        "rope_parameters": _rope(settings, context),
    }


def _rope(settings: Settings, context: int) -> dict[str, Any]:
    theta = {"rope_theta": settings.number("rope.freq_base", _DEFAULT_THETA)}
    factor = settings.number("rope.scaling.factor", settings.number("rope.scale_linear", 1.0)) or 1.0
    original = settings.number("rope.scaling.original_context_length", context)
    kind = settings.get("rope.scaling.type") or "linear"  # llama.cpp's default
    if kind == "none" or (kind == "linear" and factor == 1):
        return {"rope_type": "default", **theta}
    if kind == "linear":
        return {"rope_type": kind, "factor": factor, **theta}
    if kind == "yarn":
        return {"rope_type": kind, "factor": factor, "original_max_position_embeddings": original, **theta}
    raise Unsupported(f"{settings.prefix}rope.scaling.type", got=kind, hint="supported: none, linear and yarn")


def _qwen(kind: str) -> Callable[[Settings], dict[str, Any]]:
    return lambda settings: {**_llama(settings), "model_type": kind}


def _phi3(settings: Settings) -> dict[str, Any]:
    return {**_llama(settings), "model_type": "phi3", "sliding_window": settings.get("attention.sliding_window")}


def _gemma(settings: Settings, layers_of_27b: int) -> dict[str, Any]:
    common = _llama(settings)
    large = common["num_hidden_layers"] == layers_of_27b
    scaled = common["hidden_size"] // common["num_attention_heads"] if large else common["head_dim"]
    return {**common, "query_pre_attn_scalar": scaled, "sliding_window": settings.number("attention.sliding_window")}


def _gemma2(settings: Settings) -> dict[str, Any]:
    caps = {f"{name}_logit_softcapping": settings.number(f"{name}_logit_softcapping") for name in ("attn", "final")}
    return {**_gemma(settings, _GEMMA2_27B_LAYERS), "model_type": "gemma2", **caps}


def _gemma3(settings: Settings) -> dict[str, Any]:
    common = _gemma(settings, _GEMMA3_27B_LAYERS)
    local = {"rope_type": "default", "rope_theta": settings.number("rope.freq_base_swa", _DEFAULT_THETA)}
    ropes = {"full_attention": common["rope_parameters"], "sliding_attention": local}
    cap = settings.get("final_logit_softcapping")
    return {**common, "model_type": "gemma3_text", "rope_parameters": ropes, "final_logit_softcapping": cap}


def _gpt2(settings: Settings) -> dict[str, Any]:
    return {
        "model_type": "gpt2",
        "n_positions": settings.number("context_length"),
        "n_layer": settings.number("block_count"),
        "n_embd": settings.number("embedding_length"),
        "n_inner": settings.number("feed_forward_length"),
        "n_head": settings.number("attention.head_count"),
        "layer_norm_epsilon": settings.number("attention.layer_norm_epsilon"),
    }


_ARCHITECTURES: dict[str, Callable[[Settings], dict[str, Any]]] = {
    "llama": _llama_or_mixtral,
    "qwen2": _qwen("qwen2"),
    "qwen3": _qwen("qwen3"),
    "qwen3moe": _qwen3_moe,
    "phi3": _phi3,
    "gemma2": _gemma2,
    "gemma3": _gemma3,
    "gpt2": _gpt2,
}
assert set(_ARCHITECTURES) == set(GGUF_ARCHITECTURES)
