"""Applies the native engine's load-time checks to a model without weights, so that it is refused before their download.

It runs in a subprocess, because it imports torch and transformers:

    python -m paceline.engine.architecture FOLDER LAYERS|all
"""

import sys
from pathlib import Path
from typing import Any

import torch

from paceline.common.types.errors import InvalidRequest, Unsupported, UnsupportedModel
from paceline.engine import probe
from paceline.engine.layers import attention
from paceline.engine.layers.experts import fused_experts
from paceline.engine.layers.recurrent import replace_recurrent_layers
from paceline.engine.loader import subprocesses
from paceline.engine.loader.checkpoint.hugging_face import load_config, truncate
from paceline.engine.loader.checkpoint.model_files import CONFIG, read_json
from paceline.engine.loader.checkpoint.weights import as_invalid_request, meta_model
from paceline.engine.models import llama

_MAX_LAYERS = 1024  # building more takes too long; such a model is checked when it loads


def check(folder: Path, layers: int | None = None) -> None:
    """Raise InvalidRequest if loading the model would fail whatever its weights."""
    if llama.config_of(folder) is not None:
        return
    config = load_config(folder)
    truncate(config, layers)
    probe.check_config(config.get_text_config())
    if config.get_text_config().num_hidden_layers <= _MAX_LAYERS:
        with as_invalid_request(folder):
            model = meta_model(config).eval()
        fused_experts(model)  # raises for an unsupported activation
        replace_recurrent_layers(model)
        _check_attention(model)
        probe.require_linear_weights(model)


@torch.inference_mode()
def _check_attention(model: Any) -> None:
    attention.register()
    model.set_attn_implementation(attention.NAME)
    try:
        probe.trace_model(model, torch.device("meta"))
    except Unsupported:
        raise
    except InvalidRequest:  # some models cannot run without values, and are checked when they load
        return


def main(arguments: list[str]) -> int:
    folder, layers = Path(arguments[0]), None if arguments[1] == "all" else int(arguments[1])

    def check_and_explain() -> None:
        try:
            check(folder, layers)
        except UnsupportedModel as error:
            raise UnsupportedModel(str(error.got), name=str(read_json(folder / CONFIG).get("model_type"))) from error

    return subprocesses.exit_code(check_and_explain)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
