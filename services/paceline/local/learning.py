"""The settings with which the services of a local cluster learn from its traffic."""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, cast

from paceline.common.config.learner import LearnerConfig
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.requests import DEFAULT_TENANT
from paceline.common.types.workers import TRAINABLE_DRAFTERS
from paceline.drafters.selection import checkpoint_kind
from paceline.drafters.versions.draft_model import tunable_draft_model
from paceline.drafters.versions.folder import LearningFolder
from paceline.drafters.versions.identity import default_folder
from paceline.engine.loader.checkpoint.adapter import is_adapter
from paceline.local.spec import Configurations
from paceline.local.vllm_launch import configures_head


def learning_defaults(configs: Configurations, requested: Configurations | None = None) -> dict[str, dict[str, Any]]:
    """Return default settings by service. Blocks, and raises InvalidRequest if the cluster cannot learn.

    ``requested`` is the cluster before its draft was chosen, so that the folder does not depend on that choice.
    """
    engine, checkpoint = configs.verifier.engine, (requested or configs).draft.hidden.checkpoint
    if checkpoint and checkpoint_kind(Path(checkpoint).expanduser(), "drafter_checkpoint") not in TRAINABLE_DRAFTERS:
        checkpoint = ""
    has_keys = bool(configs.router.api_keys_file)
    # Without API keys the only tenant is the user who asked for learning.
    settings: dict[str, Any] = {"checkpoint": checkpoint, "tenants": [] if has_keys else [DEFAULT_TENANT]}
    settings |= {f"engine.{key}": getattr(engine, key) for key in ("model", "model_id", "dtype", "weights")}
    learner = cast(LearnerConfig, configs.of("learner", {}, settings))
    if not learner.tenants and not configs.overrides("learner", "tenants"):
        hint = "name those that agree to it: --set 'learner.tenants=[a, b]'"
        raise InvalidRequest("learner.tenants", expected="the tenants that opted in", got=None, hint=hint)
    default = default_folder(learner)  # which also checks the model
    folder = str(Path(learner.folder or default).expanduser().absolute())
    if not _serves_hidden_version(folder):
        settings["draft_model"] = tunable_draft_model(configs.draft, engine.model)
    learner = cast(LearnerConfig, configs.of("learner", {}, settings))
    if not learner.draft_model and configures_head(engine.vllm.args):
        hint = "a head takes the hidden states that a learned drafter needs"
        raise InvalidRequest("--learn", expected="a verifier without a head", got=list(engine.vllm.args), hint=hint)
    return {
        "learner": settings | {"folder": folder, "draft_model": learner.draft_model},
        "router": {"learn_folder": folder},
        "draft": {"learn_folder": folder},
        "verifier": {"initial_projector": not (learner.checkpoint or learner.draft_model)},
    }


def learning_notes(configs: Configurations, learner: Mapping[str, Any]) -> Iterator[str]:
    """Tell the user what the learner will do with these defaults."""
    trained = "the draft model" if learner["draft_model"] else "a hidden-state drafter"
    yield f"requests are recorded in {learner['folder']} to train {trained}; see `paceline status`"
    if not configs.uses_vllm or configs.overrides("learner", "engine.device"):
        return
    remedy = "for a spare GPU, add --set learner.engine.device=cuda:N"
    if learner["draft_model"]:
        yield f"training runs on the CPU; {remedy}"
    else:
        yield f"training loads the whole target on the CPU; {remedy} --set draft.hidden.device=cuda:N"


def _serves_hidden_version(root: str) -> bool:
    """Such a version has won its trial, so it is what serves, even beside a draft model."""
    folder = LearningFolder(root)
    serving = folder.read().newest("serving")
    return serving is not None and not is_adapter(folder.versions / serving.model_id)
