"""The settings of a GGUF file as a transformers configuration.

transformers reads the most common ones and passes over the others. Here each is taken by name, and a file with one that
is not known is refused: it might change every logit.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any

from paceline.types.errors import InvalidRequest, Unsupported

_HARMLESS = {"rope.scaling.finetuned", "tensor_data_layout"}
_TOKENIZER = "tokenizer.ggml."
_READ = {  # by transformers, of a tokenizer
    "add_bos_token", "add_eos_token", "merges", "model", "pre", "scores", "token_type", "token_type_count", "tokens",
}  # fmt: skip
_ENDS = ("eos_token_id", "eot_token_id", "eom_token_id")  # any of them ends an answer
_TURN_ENDS = {"<|eot_id|>", "<|im_end|>", "<|end|>", "<end_of_turn>"}
_CONTROL = 3  # type of tokens that are no text
_DEFAULT_THETA = 10000.0  # llama.cpp's
_GEMMA2_27B_LAYERS, _GEMMA3_27B_LAYERS = 46, 62  # whose scores are scaled by another width than that of their heads


class Settings:
    """Settings of which each has to be asked for."""

    def __init__(self, given: Mapping[str, Any], prefix: str, harmless: Collection[str] = _HARMLESS) -> None:
        """
        Args:
            given: all of a file; those that begin with the prefix are meant, without it.
            harmless: need not be asked for.
        """
        self.prefix = prefix
        self._given = {name.removeprefix(prefix): each for name, each in given.items() if name.startswith(prefix)}
        self._asked = set(harmless)

    def number(self, name: str, default: float | None = None) -> Any:
        """A number. Raises InvalidRequest if it is missing and has no default, or is none."""
        self._asked.add(name)
        value = self._given.get(name, default)
        if isinstance(value, bool) or not isinstance(value, int | float):
            raise InvalidRequest(self.prefix + name, expected="a number", got=value)
        return value

    def get(self, name: str) -> Any:
        """A setting, or None."""
        self._asked.add(name)
        return self._given.get(name)

    def expect(self, name: str, value: object) -> None:
        """Raises Unsupported if a setting is there and is anything else."""
        self._asked.add(name)
        if self._given.get(name, value) != value:
            raise Unsupported(self.prefix + name, got=self._given[name], hint=f"only {value!r} is read")

    def finish(self) -> None:
        """Raises Unsupported if there is a setting nobody asked for."""
        for name in sorted(self._given.keys() - self._asked):
            raise Unsupported(self.prefix + name, got=self._given[name], hint="take the model in safetensors")


def config_of(given: Mapping[str, Any], *, tied: bool) -> dict[str, Any]:
    """The arguments of ``AutoConfig.for_model`` for a file with these settings.

    Args:
        tied: whether the file has no head of its own.

    Raises InvalidRequest or Unsupported, naming the setting.
    """
    name = given.get("general.architecture")
    if name not in _ARCHITECTURES:
        raise Unsupported("general.architecture", got=name, hint=f"of GGUF files, {', '.join(_ARCHITECTURES)} are read")
    if given.get("general.type", "model") != "model":
        raise Unsupported("general.type", got=given["general.type"], hint="name the file of a whole model")
    settings = Settings(given, f"{name}.")
    tokenizer = Settings(given, _TOKENIZER)
    ids = {"bos": "bos", "eos": "eos", "pad": "padding", "unk": "unknown"}
    config = {
        "vocab_size": settings.number("vocab_size", len(tokenizer.get("tokens") or ())),
        "tie_word_embeddings": tied,
        **{f"{ours}_token_id": tokenizer.get(f"{theirs}_token_id") for ours, theirs in ids.items()},
        **_ARCHITECTURES[name](settings),
    }
    settings.finish()
    return {name: value for name, value in config.items() if value is not None}


def require_tokenizer(given: Mapping[str, Any], cuts: Collection[str]) -> None:
    """Raises InvalidRequest or Unsupported, naming the setting, for a tokenizer that transformers reads as another.

    Args:
        cuts: known ways to cut text up before it is merged to tokens.
    """
    count = len(given.get(f"{_TOKENIZER}tokens") or ())
    ids = {name for name in given if name.startswith(_TOKENIZER) and name.endswith("_token_id")}
    for name in sorted(ids):
        if type(given[name]) is not int or not 0 <= given[name] < count:
            raise InvalidRequest(name, expected=f"one of {count} tokens", got=given[name])
    settings = Settings(given, _TOKENIZER, _READ | {name.removeprefix(_TOKENIZER) for name in ids})
    architecture, sentencepiece = given["general.architecture"], settings.get("model") != "gpt2"
    if not sentencepiece and settings.get("pre") not in cuts and architecture != "gpt2":
        raise Unsupported(f"{_TOKENIZER}pre", got=settings.get("pre"), hint="take the model in safetensors")
    settings.expect("add_space_prefix", sentencepiece and not architecture.startswith("gemma"))
    for name in ("add_sep_token", "remove_extra_whitespaces"):
        settings.expect(name, value=False)
    settings.finish()


def ends_of(given: Mapping[str, Any]) -> list[int]:
    """The ids of all tokens that end an answer. Older files don't say which ends a turn, but its text does."""
    found = {given[key] for name in _ENDS if (key := _TOKENIZER + name) in given}
    if f"{_TOKENIZER}eot_token_id" not in given:
        tokens, types = (given.get(_TOKENIZER + name) or () for name in ("tokens", "token_type"))
        known = zip(tokens, types, strict=False)
        found |= {place for place, (token, kind) in enumerate(known) if kind == _CONTROL and token in _TURN_ENDS}
    return sorted(found)


def _llama(settings: Settings) -> dict[str, Any]:
    """What all architectures with rotary embeddings and RMS norms have in common."""
    heads, width = settings.number("attention.head_count"), settings.number("embedding_length")
    head_dim = settings.number("attention.key_length", settings.number("rope.dimension_count", width // heads))
    for name in ("rope.dimension_count", "attention.value_length"):
        settings.expect(name, head_dim)
    settings.expect("attention.causal", value=True)
    settings.expect("expert_count", 0)
    settings.expect("expert_used_count", 0)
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
    """Of rotary embeddings, scaled or not."""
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
    raise Unsupported(f"{settings.prefix}rope.scaling.type", got=kind, hint="none, linear and yarn are read")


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
    "llama": _llama,
    "qwen2": _qwen("qwen2"),
    "qwen3": _qwen("qwen3"),
    "phi3": _phi3,
    "gemma2": _gemma2,
    "gemma3": _gemma3,
    "gpt2": _gpt2,
}
