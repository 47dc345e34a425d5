"""The settings with which the services of a local cluster learn from its traffic."""

from __future__ import annotations

from pathlib import Path
from typing import Any, cast

from paceline.config.learner import LearnerConfig
from paceline.config.router import RouterConfig
from paceline.drafters.selection import checkpoint_kind
from paceline.learning.identity import default_folder
from paceline.local.spec import Configurations
from paceline.local.vllm_launch import configures_head
from paceline.types.errors import InvalidRequest
from paceline.types.requests import DEFAULT_TENANT
from paceline.types.workers import TRAINABLE_DRAFTERS


def learning_defaults(configs: Configurations) -> dict[str, dict[str, Any]]:
    """Return default settings by service. Blocks, and raises InvalidRequest if the cluster cannot learn."""
    engine, checkpoint = configs.verifier.engine, configs.draft.hidden.checkpoint
    if configures_head(engine.vllm.args):
        hint = "a head takes the hidden states that a learned drafter needs"
        raise InvalidRequest("--learn", expected="a verifier without a head", got=list(engine.vllm.args), hint=hint)
    if checkpoint and checkpoint_kind(Path(checkpoint).expanduser(), "drafter_checkpoint") not in TRAINABLE_DRAFTERS:
        checkpoint = ""
    has_keys = bool(cast(RouterConfig, configs.of("router", {})).api_keys_file)
    # Without API keys the only tenant is the user who asked for learning.
    settings: dict[str, Any] = {"checkpoint": checkpoint, "tenants": [] if has_keys else [DEFAULT_TENANT]}
    settings |= {f"engine.{key}": getattr(engine, key) for key in ("model", "model_id", "dtype", "weights")}
    learner = cast(LearnerConfig, configs.of("learner", {}, settings))
    if not learner.tenants and not configs.overrides("learner", "tenants"):
        hint = "name those that agree to it: --set 'learner.tenants=[a, b]'"
        raise InvalidRequest("learner.tenants", expected="the tenants that opted in", got=None, hint=hint)
    default = default_folder(learner)  # which also checks the model
    folder = str(Path(learner.folder or default).expanduser().absolute())
    return {
        "learner": settings | {"folder": folder},
        "router": {"learn_folder": folder},
        "draft": {"learn_folder": folder},
        "verifier": {"initial_projector": not learner.checkpoint},
    }
