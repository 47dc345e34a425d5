"""Translates GGUF metadata to a transformers configuration, sampling defaults and chat templates.

transformers reads the common settings and ignores the rest. Here an unknown setting is an error, because it could
change every logit.
"""

import math
import re
from collections.abc import Callable, Collection, Mapping
from typing import Any

from paceline.common.types.errors import InvalidRequest, Unsupported
from paceline.common.types.params import SamplingParams
from paceline.engine.loader.checkpoint.model_files import GGUF_ARCHITECTURES
from paceline.text.tokenizer_config import DEFAULT_TEMPLATE

_IGNORED = {"rope.scaling.finetuned", "tensor_data_layout"}
TOKENIZER = "tokenizer.ggml."
_SAMPLING = {
    "temp": "temperature", "top_k": "top_k", "top_p": "top_p", "min_p": "min_p", "penalty_repeat": "repetition_penalty"
}  # fmt: skip
_TEMPLATE_KEY = re.compile(r"tokenizer\.chat_template(?:\.(\w{1,100}))?")
_DEFAULT_THETA = 10000.0  # llama.cpp's default
# The 27B models, recognised by their depth, do not scale attention scores by head_dim.
_GEMMA2_27B_LAYERS = 46
_GEMMA3_27B_LAYERS = 62
_MAX_LAYERS = 1024
_YARN_TRUNCATE = "rope.scaling.yarn_truncate"
USE_SAFETENSORS = "use the model's safetensors version"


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
        if isinstance(value, list) and len(set(value)) == 1:  # given for each layer
            value = value[0]
        if isinstance(value, bool) or not isinstance(value, int | float) or not math.isfinite(value):
            raise InvalidRequest(self.prefix + name, expected="a number", got=value)
        return value

    def size(self, name: str, default: int | None = None) -> int:
        value = self.number(name, default)
        if not isinstance(value, int) or value < 1:
            raise InvalidRequest(self.prefix + name, expected="a positive integer", got=value)
        return value

    def flag(self, name: str, *, default: bool) -> bool:
        self._used.add(name)
        value = self._values.get(name, default)
        if not isinstance(value, bool):
            raise InvalidRequest(self.prefix + name, expected="true or false", got=value)
        return value

    def per_layer(self, name: str, layers: int) -> list[int] | None:
        """Return a setting that has an integer or a flag for each layer, or None if it is missing."""
        values = self.get(name)
        is_valid = isinstance(values, list) and len(values) == layers and all(isinstance(v, int) for v in values)
        if values is not None and not is_valid:
            raise InvalidRequest(self.prefix + name, expected=f"a value for each of {layers} layers", got=values)
        return None if values is None else list(values)

    def sizes(self, name: str, layers: int) -> list[int]:
        """Return each layer's value of a setting that may be given once."""
        values = self.per_layer(name, layers) if isinstance(self.get(name), list) else None
        return values or [self.size(name)] * layers

    def names(self) -> list[str]:
        return sorted(self._values)

    def get(self, name: str) -> Any:
        self._used.add(name)
        return self._values.get(name)

    def expect(self, name: str, value: object) -> None:
        """Raises Unsupported if the setting is present with another value."""
        self._used.add(name)
        if self._values.get(name, value) != value:
            raise Unsupported(self.prefix + name, got=self._values[name], hint=f"it must be {value!r}")

    def finish(self) -> None:
        for name in sorted(self._values.keys() - self._used):
            raise Unsupported(self.prefix + name, got=self._values[name], hint=USE_SAFETENSORS)


def build_config(metadata: Mapping[str, Any], *, tied: bool) -> dict[str, Any]:
    """Return the arguments of ``AutoConfig.for_model``. ``tied`` means that the file has no separate LM head."""
    name = metadata.get("general.architecture")
    if not isinstance(name, str) or name not in _ARCHITECTURES:
        expected = f"one that is supported in GGUF ({', '.join(_ARCHITECTURES)})"
        raise InvalidRequest("general.architecture", expected=expected, got=name, hint=USE_SAFETENSORS)
    if metadata.get("general.type", "model") != "model":
        raise Unsupported("general.type", got=metadata["general.type"], hint="use a file that contains a full model")
    settings = Settings(metadata, f"{name}.")
    tokenizer = Settings(metadata, TOKENIZER)
    tokens = tokenizer.get("tokens")
    ids = {"bos": "bos", "eos": "eos", "pad": "padding", "unk": "unknown"}
    config = {
        "vocab_size": settings.number("vocab_size", len(tokens) if isinstance(tokens, list) else 0),
        "tie_word_embeddings": tied,
        **{f"{ours}_token_id": tokenizer.get(f"{theirs}_token_id") for ours, theirs in ids.items()},
        **_ARCHITECTURES[name](settings),
    }
    if "sliding_window" not in config:
        settings.expect("attention.sliding_window", 0)
    if "truncate" not in config.get("rope_parameters", {}):
        settings.expect(_YARN_TRUNCATE, value=True)
    settings.finish()
    return {name: value for name, value in config.items() if value is not None}


def read_sampling(metadata: Mapping[str, Any]) -> dict[str, Any]:
    """Return the sampling defaults by their names in generation_config.json. Raises InvalidRequest for a bad one."""
    settings = Settings(metadata, "general.sampling.")
    defaults: dict[str, Any] = {}
    for key, name in _SAMPLING.items():
        if settings.get(key) is None or (key == "penalty_repeat" and settings.get("penalty_last_n") == 0):
            continue
        value = settings.number(key)
        if key in {"temp", "top_k"}:
            value = max(value, 0)  # to llama.cpp, a negative value means the same
        option: dict[str, Any] = {name: value if key == "top_k" else float(f"{value:.7g}")}  # stored as float32
        try:
            SamplingParams(**option)
        except InvalidRequest as error:
            raise error.renamed(settings.prefix + key) from None
        defaults |= option
    return defaults


def read_chat_templates(metadata: Mapping[str, Any]) -> dict[str, str]:
    templates = {}
    for key, value in metadata.items():
        if (match := _TEMPLATE_KEY.fullmatch(key)) and value != "":
            if not isinstance(value, str):
                raise InvalidRequest(key, expected="a string", got=value)
            templates[match[1] or DEFAULT_TEMPLATE] = value
    return templates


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


def _experts(settings: Settings, shared_width: int = 0) -> dict[str, Any]:
    settings.expect("expert_shared_feed_forward_length", shared_width)
    count, used = settings.number("expert_count"), settings.number("expert_used_count", 0)
    if not 0 < used <= count:
        expected = "at least expert_used_count, which must be positive"
        raise InvalidRequest(f"{settings.prefix}expert_count", expected=expected, got=count)
    return {"num_local_experts": count, "num_experts_per_tok": used}


def _decoder(settings: Settings, *, kv_heads: int = 0, inner: int = 0, rotates_all: bool = True) -> dict[str, Any]:
    """Read the settings common to all architectures with rotary embeddings and RMSNorm.

    Args:
        kv_heads: replaces the file's count, unless it is 0.
        inner: likewise for the intermediate size.
        rotates_all: the rotary embedding covers the whole head.
    """
    heads = settings.size("attention.head_count")
    width = settings.size("embedding_length")
    head_dim = settings.size("attention.key_length", settings.number("rope.dimension_count", width // heads))
    settings.expect("attention.value_length", head_dim)
    if rotates_all:
        settings.expect("rope.dimension_count", head_dim)
    settings.get("feed_forward_length")
    settings.expect("attention.causal", value=True)
    context = settings.size("context_length")
    return {
        "model_type": "llama",
        "max_position_embeddings": context,
        "num_hidden_layers": settings.size("block_count"),
        "hidden_size": width,
        "intermediate_size": inner or settings.number("feed_forward_length"),
        "num_attention_heads": heads,
        "num_key_value_heads": kv_heads or settings.size("attention.head_count_kv", heads),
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
        scaling = {"factor": factor, "original_max_position_embeddings": original, **_yarn_options(settings)}
        return {"rope_type": kind, **scaling, **theta}
    raise Unsupported(f"{settings.prefix}rope.scaling.type", got=kind, hint="it must be none, linear or yarn")


def _yarn_options(settings: Settings) -> dict[str, Any]:
    betas = {name: settings.number(f"rope.scaling.yarn_{name}", 0) for name in ("beta_fast", "beta_slow")}
    return {name: value for name, value in betas.items() if value}


def _mistral3(settings: Settings) -> dict[str, Any]:
    """Mistral Small 3 is a Llama. Ministral 3 also scales its queries by their position."""
    common = _llama(settings)
    rope = common["rope_parameters"]
    if (multiplier := settings.number("rope.scaling.yarn_log_multiplier", 0)) and rope["rope_type"] == "yarn":
        rope |= {"mscale": 1.0, "mscale_all_dim": multiplier}
    if not (beta := settings.number("attention.temperature_scale", 0)):
        return common
    original = settings.size("rope.scaling.original_context_length", common["max_position_embeddings"])
    rope |= {"llama_4_scaling_beta": beta, "original_max_position_embeddings": original}
    return {**common, "model_type": "ministral3"}


def _smollm3(settings: Settings) -> dict[str, Any]:
    """Without a pattern, every fourth layer lacks the rotary embedding, in llama.cpp and in transformers."""
    common, pattern = _llama(settings), settings.get("attention.rope_pattern")
    if pattern is None:
        return {**common, "model_type": "smollm3"}
    if not isinstance(pattern, list) or len(pattern) != common["num_hidden_layers"] or not set(pattern) <= {0, 1}:
        raise InvalidRequest(f"{settings.prefix}attention.rope_pattern", expected="a flag for each layer", got=pattern)
    return {**common, "model_type": "smollm3", "no_rope_layers": [int(flag) for flag in pattern]}


def _granite(settings: Settings) -> dict[str, Any]:
    common = _llama(settings)
    settings.expect("rope.scaling.finetuned", value=True)  # Granite's switch for the rotary embedding
    # Dense Granite 4 models carry the settings of the hybrid ones, but have no such layers.
    settings.expect("expert_shared_feed_forward_length", common["intermediate_size"])
    for name in ("conv_kernel", "state_size", "group_count", "inner_size", "time_step_rank"):
        settings.get(f"ssm.{name}")
    return {
        **common,
        "model_type": "granite",
        "attention_multiplier": settings.number("attention.scale", 0) or common["head_dim"] ** -0.5,
        "embedding_multiplier": settings.number("embedding_scale", 0) or 1.0,
        "residual_multiplier": settings.number("residual_scale", 0) or 1.0,
        "logits_scaling": settings.number("logit_scale"),
    }


def _qwen(kind: str) -> Callable[[Settings], dict[str, Any]]:
    return lambda settings: {**_llama(settings), "model_type": kind}


def _phi3(settings: Settings) -> dict[str, Any]:
    window = settings.number("attention.sliding_window", 0)  # the converter writes 0 for none
    return {**_llama(settings), "model_type": "phi3", "sliding_window": window or None}


def _gemma(settings: Settings, layers_of_27b: int) -> dict[str, Any]:
    common = _llama(settings)
    large = common["num_hidden_layers"] == layers_of_27b
    scaled = common["hidden_size"] // common["num_attention_heads"] if large else common["head_dim"]
    return {**common, "query_pre_attn_scalar": scaled, "sliding_window": settings.size("attention.sliding_window")}


def _gemma2(settings: Settings) -> dict[str, Any]:
    caps = {f"{name}_logit_softcapping": settings.number(f"{name}_logit_softcapping") for name in ("attn", "final")}
    return {**_gemma(settings, _GEMMA2_27B_LAYERS), "model_type": "gemma2", **caps}


def _layer_types(is_sliding: list[int]) -> list[str]:
    return ["sliding_attention" if flag else "full_attention" for flag in is_sliding]


def _gemma3(settings: Settings) -> dict[str, Any]:
    common = _gemma(settings, _GEMMA3_27B_LAYERS)
    local = {"rope_type": "default", "rope_theta": settings.number("rope.freq_base_swa", _DEFAULT_THETA)}
    ropes = {"full_attention": common["rope_parameters"], "sliding_attention": local}
    cap = settings.get("final_logit_softcapping")
    if is_sliding := settings.per_layer("attention.sliding_window_pattern", common["num_hidden_layers"]):
        common["layer_types"] = _layer_types(is_sliding)
    return {**common, "model_type": "gemma3_text", "rope_parameters": ropes, "final_logit_softcapping": cap}


def _gemma4(settings: Settings) -> dict[str, Any]:
    """The metadata lacks ``attention_k_eq_v`` and the rotary share; ``gguf.read_config`` infers them from tensors."""
    layers = settings.size("block_count")
    is_sliding = settings.per_layer("attention.sliding_window_pattern", layers) or []
    if set(is_sliding) != {False, True}:
        field = f"{settings.prefix}attention.sliding_window_pattern"
        raise InvalidRequest(field, expected="layers with and without a window", got=is_sliding)
    kv_heads, inner = (settings.sizes(name, layers) for name in ("attention.head_count_kv", "feed_forward_length"))
    common = _decoder(settings, kv_heads=kv_heads[is_sliding.index(True)], inner=inner[0])
    head_dim = settings.size("attention.key_length_swa")
    for name in ("attention.value_length_swa", "rope.dimension_count_swa"):
        settings.expect(name, head_dim)
    full_layers = {"head_dim": common["head_dim"], "num_key_value_heads": kv_heads[is_sliding.index(False)]}
    local = {"rope_type": "default", "rope_theta": settings.number("rope.freq_base_swa", _DEFAULT_THETA)}
    experts = _experts(settings) if settings.number("expert_count", 0) else {}
    settings.get("expert_used_count")
    return {
        **common,
        "model_type": "gemma4_text",
        "head_dim": head_dim,
        "layer_types": _layer_types(is_sliding),
        "per_layer_config": {layer: full_layers for layer, flag in enumerate(is_sliding) if not flag},
        "rope_parameters": {"full_attention": common["rope_parameters"], "sliding_attention": local},
        "sliding_window": settings.size("attention.sliding_window"),
        "final_logit_softcapping": settings.number("final_logit_softcapping", 0) or None,
        "num_kv_shared_layers": settings.number("attention.shared_kv_layers", 0),
        "use_double_wide_mlp": inner[-1] != inner[0],
        "hidden_size_per_layer_input": settings.number("embedding_length_per_layer_input"),
        "enable_moe_block": bool(experts),
        "num_experts": experts.get("num_local_experts"),
        "top_k_experts": experts.get("num_experts_per_tok"),
        "moe_intermediate_size": settings.number("expert_feed_forward_length", 0) or None,
    }


def _gpt_oss(settings: Settings) -> dict[str, Any]:
    common = _decoder(settings, inner=settings.size("expert_feed_forward_length"))
    rope = common["rope_parameters"]
    settings.expect("rope.freq_base_swa", rope["rope_theta"])
    if rope["rope_type"] == "yarn":
        rope["truncate"] = settings.flag(_YARN_TRUNCATE, default=False)  # its first files lack the setting
    window = settings.size("attention.sliding_window")
    return {**common, **_experts(settings), "model_type": "gpt_oss", "sliding_window": window}


def _lfm2(settings: Settings) -> dict[str, Any]:
    layers = settings.size("block_count")
    kv_heads = settings.per_layer("attention.head_count_kv", layers) or [0]  # 0 for a convolution
    common = _decoder(settings, kv_heads=max(kv_heads))
    return {
        **{name: value for name, value in common.items() if name != "rms_norm_eps"},
        "model_type": "lfm2",
        "norm_eps": common["rms_norm_eps"],
        "layer_types": ["full_attention" if heads else "conv" for heads in kv_heads],
        "conv_L_cache": settings.size("shortconv.l_cache"),
        "block_auto_adjust_ff_dim": False,  # the converter has adjusted it
    }


def _qwen35(settings: Settings, inner: int = 0) -> dict[str, Any]:
    common = _decoder(settings, inner=inner, rotates_all=False)
    stored_layers = common["num_hidden_layers"]
    layers = stored_layers - settings.number("nextn_predict_layers", 0)
    if not isinstance(layers, int) or not 0 < layers <= stored_layers <= _MAX_LAYERS:
        raise InvalidRequest(f"{settings.prefix}block_count", expected=f"1 to {_MAX_LAYERS} decoder layers", got=layers)
    interval = settings.size("full_attention_interval", 4)
    is_recurrent = settings.per_layer("attention.recurrent_layers", stored_layers) or [
        (layer + 1) % interval for layer in range(layers)
    ]
    settings.get("rope.dimension_sections")  # they divide the frequencies among axes that are equal for text
    rotated_share = settings.size("rope.dimension_count") / common["head_dim"]
    value_heads = settings.size("ssm.time_step_rank")
    return {
        **common,
        "model_type": "qwen3_5_text",
        "num_hidden_layers": layers,
        "layer_types": ["linear_attention" if flag else "full_attention" for flag in is_recurrent[:layers]],
        "rope_parameters": {**common["rope_parameters"], "partial_rotary_factor": rotated_share},
        "linear_conv_kernel_dim": settings.size("ssm.conv_kernel"),
        "linear_num_key_heads": settings.size("ssm.group_count"),
        "linear_key_head_dim": settings.size("ssm.state_size"),
        "linear_num_value_heads": value_heads,
        "linear_value_head_dim": settings.size("ssm.inner_size") // value_heads,
    }


def _qwen35_moe(settings: Settings) -> dict[str, Any]:
    """Qwen3-Next loads as this model too, because llama.cpp's converter regroups its projections the same way."""
    inner, shared = settings.size("expert_feed_forward_length"), settings.size("expert_shared_feed_forward_length")
    common, experts = _qwen35(settings, inner), _experts(settings, shared)
    return {
        **{name: value for name, value in common.items() if name != "intermediate_size"},
        "model_type": "qwen3_5_moe_text",
        "num_experts": experts["num_local_experts"],
        "num_experts_per_tok": experts["num_experts_per_tok"],
        "moe_intermediate_size": inner,
        "shared_expert_intermediate_size": shared,
    }


def _gpt2(settings: Settings) -> dict[str, Any]:
    return {
        "model_type": "gpt2",
        "n_positions": settings.size("context_length"),
        "n_layer": settings.size("block_count"),
        "n_embd": settings.size("embedding_length"),
        "n_inner": settings.number("feed_forward_length"),
        "n_head": settings.size("attention.head_count"),
        "layer_norm_epsilon": settings.number("attention.layer_norm_epsilon"),
    }


_ARCHITECTURES: dict[str, Callable[[Settings], dict[str, Any]]] = {
    "llama": _llama_or_mixtral,
    "mistral3": _mistral3,
    "smollm3": _smollm3,
    "granite": _granite,
    "qwen2": _qwen("qwen2"),
    "qwen3": _qwen("qwen3"),
    "qwen3moe": _qwen3_moe,
    "phi3": _phi3,
    "gemma2": _gemma2,
    "gemma3": _gemma3,
    "gemma4": _gemma4,
    "gpt-oss": _gpt_oss,
    "gpt2": _gpt2,
    "lfm2": _lfm2,
    "qwen35": _qwen35,
    "qwen35moe": _qwen35_moe,
    "qwen3next": _qwen35_moe,
}
assert set(_ARCHITECTURES) == set(GGUF_ARCHITECTURES)
