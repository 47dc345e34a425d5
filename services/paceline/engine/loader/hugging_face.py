"""Loads a model folder with transformers."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import torch

from paceline.engine.loader.model_files import CONFIG, read_eos_token_ids, read_json
from paceline.engine.loader.weights import (
    Weights,
    as_invalid_request,
    empty_model,
    is_dropped_layer,
    require_exact_weights,
)
from paceline.types.errors import InvalidRequest, Unsupported

_REDIRECTING_KEYS = ("configuration_files", "transformers_weights")  # they name files that would escape our checks


def load_model(folder: Path, *, dtype: torch.dtype, layers: int | None = None) -> Any:
    """Load a causal language model on the CPU, truncated to its first ``layers`` layers if given.

    Raises:
        Unsupported: the weights are quantised, or transformers has no causal language model for them.
        InvalidRequest: the weights do not match the configuration.
    """
    config, weights = load_config(folder), Weights(folder)
    total_layers = config.get_text_config().num_hidden_layers
    truncate(config, layers)
    with as_invalid_request(folder):
        empty = empty_model(config, [math.prod(shape) for shape in weights.shapes.values()])
        model, report = type(empty).from_pretrained(
            None,  # given the folder, transformers might find other weights in it
            config=empty.config,
            state_dict={name: weights.tensor(name) for name in weights.shapes},
            dtype=dtype,
            output_loading_info=True,
            ignore_mismatched_sizes=True,
        )
    require_exact_weights(  # transformers would initialise missing tensors randomly, and ignore extra ones
        missing=report["missing_keys"],
        mismatched=report["mismatched_keys"],
        unexpected=[
            key for key in report["unexpected_keys"] if not is_dropped_layer(key, layers or total_layers, total_layers)
        ],
    )
    _check_tensors(model, weights)
    model.generation_config.eos_token_id = read_eos_token_ids(folder)
    return model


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
        raise InvalidRequest("model", expected=f"at most @layers={total_layers}", got=f"@layers={layers}")


def load_config(folder: Path) -> Any:
    """Raises Unsupported unless it is that of an unquantised causal language model that transformers defines."""
    import transformers  # noqa: PLC0415  # takes seconds
    from transformers.utils import logging  # noqa: PLC0415

    logging.set_verbosity_error()  # type: ignore[no-untyped-call]  # it would list every truncated layer
    logging.disable_progress_bar()  # type: ignore[no-untyped-call]
    settings = read_json(folder / CONFIG)
    if settings.get("quantization_config") is not None:
        hint = "use a bfloat16 or float32 model, which engine.weights quantises on a CPU; on a GPU use --engine vllm"
        raise Unsupported("model", got="quantised weights", hint=hint)
    for key in _REDIRECTING_KEYS:
        if settings.get(key) is not None:
            raise Unsupported(f"model.{key}", got=settings[key])
    with as_invalid_request(folder):
        config: Any = transformers.AutoConfig.from_pretrained(str(folder), trust_remote_code=False)
    if type(config) not in transformers.MODEL_FOR_CAUSAL_LM_MAPPING:
        raise Unsupported("model", got=config.model_type, hint="use a causal language model")
    for name in config.architectures or ():
        if not hasattr(transformers, name):
            raise Unsupported("model.architectures", got=name, hint="it needs remote code, which is never run")
    return config


def _check_tensors(model: Any, weights: Weights) -> None:
    """Refuse what transformers accepts silently: integer weights, and a name with and without the model's prefix."""
    prefix = f"{model.base_model_prefix}."
    for name, tensor in model.state_dict().items():
        stored_names = {name, name.removeprefix(prefix), prefix + name} & weights.shapes.keys()
        if len(stored_names) > 1:
            raise InvalidRequest("model", expected=f"{name} once", got=sorted(stored_names))
        for stored in stored_names:
            if tensor.is_floating_point() and stored not in weights:
                raise Unsupported("model", got=f"integers for {stored}")
