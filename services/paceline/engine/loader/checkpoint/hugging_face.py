"""Loads a model folder with transformers."""

import math
import re
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from paceline.common.types.errors import Described, InvalidRequest, Unsupported, quoted
from paceline.engine.layers.experts import expert_shapes, fused_experts, split_experts
from paceline.engine.layers.recurrent import tile_value_heads
from paceline.engine.loader.checkpoint import families
from paceline.engine.loader.checkpoint.model_files import CONFIG, TILED_INPUTS, read_eos_token_ids, read_json
from paceline.engine.loader.checkpoint.model_types import PREDICTION_HEAD, has_mxfp4_experts
from paceline.engine.loader.checkpoint.mxfp4 import Mxfp4Weights
from paceline.engine.loader.checkpoint.weights import (
    Weights,
    as_invalid_request,
    empty_model,
    is_dropped_layer,
    require_exact_weights,
)

_EXPERT = re.compile(r"\.experts\.\d+\.")
_SHARED_WITH_HEAD = ("embed_tokens.weight", "lm_head.weight")
_REDIRECTING_KEYS = ("configuration_files", "transformers_weights")  # they name files that would escape our checks


def load_model(folder: Path, *, dtype: torch.dtype, layers: int | None = None, lazy: bool = False) -> Any:
    """Load a causal language model on the CPU, truncated to its first ``layers`` layers if given.

    With ``lazy``, its matrices are ``StoredMatrix`` objects where possible.

    Raises:
        Unsupported: the weights are in an unknown format, or transformers has no causal language model for them.
        InvalidRequest: the weights do not match the configuration.
    """
    config = load_config(folder)
    weights = Mxfp4Weights(folder) if has_mxfp4_experts(read_json(folder / CONFIG)) else Weights(folder)
    total_layers = config.get_text_config().num_hidden_layers
    truncate(config, layers)
    all_names = families.tensor_names(read_json(folder / CONFIG).get("model_type"), weights.shapes)
    stored_layers = total_layers + families.num_prediction_layers(config)
    names = {
        name: stored
        for name, stored in all_names.items()
        if not is_dropped_layer(name, layers or total_layers, stored_layers)
    }
    model = _load(folder, config, weights, names, dtype=dtype, lazy=lazy)
    for name in names.keys() & set(getattr(config, TILED_INPUTS, ())):
        with as_invalid_request(folder):
            tile_value_heads(model.get_submodule(name.removesuffix(".out_proj.weight")))
    return model


def load_prediction_layer(folder: Path, *, dtype: torch.dtype, lazy: bool) -> Any:
    """Load the layer and the final norm of Qwen's MTP head as a model, with the target's embedding and LM head."""
    config, weights = load_config(folder), Weights(folder)
    config.num_hidden_layers = 1
    config.layer_types = ["full_attention"]
    target_names = families.tensor_names(read_json(folder / CONFIG).get("model_type"), weights.shapes)
    names = {name: stored for name, stored in target_names.items() if name.endswith(_SHARED_WITH_HEAD)}
    for stored in weights.shapes:
        if stored.startswith((f"{PREDICTION_HEAD}layers.0.", f"{PREDICTION_HEAD}norm.")):
            names["model." + stored.removeprefix(PREDICTION_HEAD)] = stored
    return _load(folder, config, weights, names, dtype=dtype, lazy=lazy)


def _load(
    folder: Path, config: Any, weights: Weights, names: Mapping[str, str], *, dtype: torch.dtype, lazy: bool
) -> Any:
    """``names`` maps the model's tensors to the stored ones."""
    with as_invalid_request(folder):
        empty = empty_model(config, [math.prod(weights.shapes[stored]) for stored in names.values()])
        matrices, experts = _own_matrices(empty, weights, names), _separate_experts(empty, weights, names)
        # transformers would copy these to convert or stack them, so it gets stand-ins of one element each.
        shapes = {name: weights.shapes[names[name]] for name in matrices} | _stacked_shapes(empty, experts)
        stand_ins = {name: torch.tensor(i % 256, dtype=dtype).expand(shapes[name]) for i, name in enumerate(shapes)}
        others = {name: weights.tensor(names[name]) for name in names.keys() - matrices - experts}
        model, report = type(empty).from_pretrained(
            None,  # given the folder, transformers might find other weights in it
            config=empty.config,
            state_dict=others | stand_ins,
            dtype=dtype,
            output_loading_info=True,
            ignore_mismatched_sizes=True,
        )
    require_exact_weights(  # transformers would initialise missing tensors randomly, and ignore extra ones
        missing=report["missing_keys"], mismatched=report["mismatched_keys"], unexpected=report["unexpected_keys"]
    )
    _check_tensors(model, weights, names)
    split_experts(model)
    for name, module in _replaced_modules(model, {name: stand_ins[name] for name in matrices}, experts):
        weights.install(module, names[name], dtype, lazy=lazy)
    for name in experts:
        if name.endswith(".bias"):
            bias = nn.Parameter(weights.tensor(names[name]).to(dtype, copy=True), requires_grad=False)
            model.get_submodule(name.removesuffix(".bias")).bias = bias
    model.generation_config.eos_token_id = read_eos_token_ids(folder)
    return model


def _matrix_modules(model: nn.Module) -> dict[str, nn.Linear | nn.Embedding]:
    """Return the linear layers and embeddings by the name of their weight."""
    return {
        f"{path}.weight": module
        for path, module in model.named_modules()
        if isinstance(module, nn.Embedding) or type(module) is nn.Linear
    }


def _own_matrices(empty: nn.Module, weights: Weights, names: Mapping[str, str]) -> set[str]:
    """Return the weights of linear layers and embeddings that the checkpoint has under the model's own names."""
    return {
        name
        for name, module in _matrix_modules(empty).items()
        if name in names and names[name] in weights and weights.shapes[names[name]] == module.weight.shape
    }


def _separate_experts(empty: nn.Module, weights: Weights, names: Mapping[str, str]) -> set[str]:
    """Return the tensors of the experts that are stored one by one. Raises InvalidRequest if a layer lacks some."""
    shapes = {
        name: shape
        for path, module in fused_experts(empty).items()
        if f"{path}.gate_up_proj" not in names
        for name, shape in expert_shapes(path, module).items()
    }
    found = {name: weights.shapes[names[name]] for name in shapes if name in names and names[name] in weights}
    require_exact_weights(
        missing=shapes.keys() - found.keys(),
        mismatched=[(name, shape, shapes[name]) for name, shape in found.items() if shape != shapes[name]],
        unexpected=[name for name in names if shapes and _EXPERT.search(name) and name not in shapes],
    )
    return set(shapes)


def _stacked_shapes(empty: nn.Module, experts: Collection[str]) -> dict[str, tuple[int, ...]]:
    return {
        f"{path}.{name}": tuple(parameter.shape)
        for path, module in fused_experts(empty).items()
        if f"{path}.0.down_proj.weight" in experts
        for name, parameter in module.named_parameters()
    }


def _replaced_modules(
    model: nn.Module, stand_ins: Mapping[str, Tensor], experts: Collection[str]
) -> list[tuple[str, nn.Module]]:
    """Pair each module that holds a stand-in with the name of its real weight. Tied modules share one."""
    by_address = {tensor.data_ptr(): name for name, tensor in stand_ins.items()}
    pairs: list[tuple[str, nn.Module]] = []
    for name, module in _matrix_modules(model).items():
        if source := (name if name in stand_ins or name in experts else by_address.get(module.weight.data_ptr())):
            if name in stand_ins and module.weight.data_ptr() not in by_address:
                problem = f"transformers converts {name} while loading, which the native engine does not support"
                raise Unsupported("model", problem=problem, hint="on a GPU, try --engine vllm")
            pairs.append((source, module))
    return pairs


def truncate(config: Any, layers: int | None) -> None:
    """Keep only a configuration's first ``layers`` layers, if given."""
    text_config = config.get_text_config()
    if layers is not None:
        check_truncation(text_config.num_hidden_layers, layers)
        text_config.num_hidden_layers = layers
        if getattr(text_config, "layer_types", None):
            text_config.layer_types = text_config.layer_types[:layers]


def check_truncation(total_layers: int, layers: int) -> None:
    if layers > total_layers:
        raise InvalidRequest("model", expected=f"at most @layers={total_layers}", got=Described(f"@layers={layers}"))


def load_config(folder: Path) -> Any:
    """Raises Unsupported unless it is that of a causal language model of transformers, in a format that we read."""
    import transformers  # noqa: PLC0415  # takes seconds
    from transformers.utils import logging  # noqa: PLC0415

    logging.set_verbosity_error()  # type: ignore[no-untyped-call]  # it would list every truncated layer
    logging.disable_progress_bar()  # type: ignore[no-untyped-call]
    settings = read_json(folder / CONFIG)
    if settings.get("quantization_config") is not None and not has_mxfp4_experts(settings):
        hint = "use a GGUF file, or the bfloat16 version with engine.weights; on a GPU use --engine vllm"
        problem = "the native engine cannot read this checkpoint's quantised weights"
        raise Unsupported("model", problem=problem, hint=hint)
    for key in _REDIRECTING_KEYS:
        if settings.get(key) is not None:
            raise Unsupported(f"model.{key}", got=settings[key], hint=f"remove it from {CONFIG}")
    with as_invalid_request(folder):
        stored: Any = transformers.AutoConfig.from_pretrained(str(folder), trust_remote_code=False)
        config = families.text_config(stored)
    if has_mxfp4_experts(settings):
        del config.quantization_config  # or transformers would expand the experts
    if type(config) not in transformers.MODEL_FOR_CAUSAL_LM_MAPPING:
        problem = f"the native engine does not support the model type {quoted(config.model_type)}"
        hint = "use a causal language model, or on a GPU, try --engine vllm"
        raise Unsupported("model", got=config.model_type, problem=problem, hint=hint)
    for name in stored.architectures or ():
        if not hasattr(transformers, name):
            problem = f"{quoted(name)} needs remote code, which Paceline never runs"
            hint = "use a model that transformers implements"
            raise Unsupported("model.architectures", got=name, problem=problem, hint=hint)
    return config


def _check_tensors(model: Any, weights: Weights, names: Mapping[str, str]) -> None:
    """Refuse what transformers accepts silently: integer weights, and a name with and without the model's prefix."""
    prefix = f"{model.base_model_prefix}."
    for name, tensor in model.state_dict().items():
        stored_names = {name, name.removeprefix(prefix), prefix + name} & names.keys()
        if len(stored_names) > 1:
            raise InvalidRequest("model", expected=f"{name} once", got=sorted(stored_names))
        for stored in stored_names:
            if tensor.is_floating_point() and names[stored] not in weights:
                problem = f"the tensor {stored} holds integers instead of floating-point numbers"
                raise Unsupported("model", problem=problem, hint="use the model's bfloat16 version, or a GGUF file")
