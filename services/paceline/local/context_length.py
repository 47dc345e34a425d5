"""Checks a requested context length against the model, before its weights are downloaded."""

import os

from paceline.common.config.verifier import TargetEngineConfig
from paceline.common.types.capabilities import VLLM
from paceline.common.types.errors import InvalidRequest
from paceline.engine.loader.resolver import LocalModel
from paceline.local import vllm_launch
from paceline.local.checkpoint import Checkpoint


def check_context_length(engine: TargetEngineConfig, target: LocalModel) -> None:
    requested = engine.context_length or vllm_launch.context_length(engine.vllm.args)
    if requested is None:
        return
    model = Checkpoint.read(target)
    if 0 < model.max_context < requested and not (engine.name == VLLM and _vllm_may_extend(engine, model)):
        raise InvalidRequest("--max-model-len", expected=f"at most the model's {model.max_context}", got=requested)


def _vllm_may_extend(engine: TargetEngineConfig, model: Checkpoint) -> bool:
    return (
        model.rope_type not in {"default", "llama3", "longrope"}
        or model.size("model_max_length") > model.max_context
        or vllm_launch.is_given(engine.vllm.args, "--hf-overrides")
        or "VLLM_ALLOW_LONG_MAX_MODEL_LEN" in os.environ
    )
