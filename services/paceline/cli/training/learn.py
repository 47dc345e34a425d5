"""``paceline learn``."""

import json
import time
from collections.abc import Callable
from pathlib import Path

import click

from paceline.cli.common.delegate import exec_module
from paceline.cli.operations.learning_status import learning_lines
from paceline.common.files import output_kinds
from paceline.common.runtime.programs.output_options import OutputPath, check_outputs
from paceline.common.terminal.errors import BadInput, handle_cli_errors
from paceline.drafters.versions.folder import LearningFolder
from paceline.drafters.versions.identity import default_root
from paceline.drafters.versions.state import LearningState
from paceline.local.spec import SHIPPED

_folder_option = click.option("--folder", help="The learner's folder. [default: that of `paceline serve --learn`]")


@click.group("learn", invoke_without_command=True)
@click.option(
    "--folder",
    type=OutputPath(output_kinds.LEARNER_FOLDER),
    metavar="FOLDER",
    help="Shared folder. Set `learn_folder` of routers and draft workers to the same path.",
)
@click.option("--tenant", "tenants", multiple=True, help="A tenant that opted in, or `*` for all. Repeatable.")
@click.option("--model", help="The target model that the cluster serves. [default: demo]")
@click.option("--draft-model", help="The draft model that the cluster serves, which is then fine-tuned.")
@click.option(
    "--drafter-checkpoint",
    metavar="FOLDER",
    help="The hidden-state drafter that the cluster serves, or `none` to train a first one. "
    "[default: the bundled one for the demo model]",
)
@click.option("--config", metavar="FILE", help="YAML file with the learner's settings.")
@click.option("--set", "settings", multiple=True, metavar="KEY=VALUE", help="Override a setting. Repeatable.")
@handle_cli_errors
def command(
    *,
    folder: Path | None,
    tenants: tuple[str, ...],
    model: str | None,
    draft_model: str | None,
    drafter_checkpoint: str | None,
    config: str | None,
    settings: tuple[str, ...],
) -> None:
    """Train the drafter on a cluster's traffic, and roll out faster versions, until stopped.

    For a local cluster, `paceline serve --learn` does this. The subcommands control a running learner.
    """
    if subcommand := click.get_current_context().invoked_subcommand:
        if any((folder, tenants, model, draft_model, drafter_checkpoint, config, settings)):
            raise BadInput(f"put options after the subcommand, as in `paceline learn {subcommand} --folder FOLDER`")
        return
    if not (config or settings or (folder and tenants)):
        raise BadInput(
            "pass --folder, and a --tenant that opted in (`default` without API keys); "
            "for a local cluster, run `paceline serve --learn` instead"
        )
    check_outputs()
    bundled = None if config else str(SHIPPED.get(model or "demo", ""))
    checkpoint = "" if drafter_checkpoint == "none" else drafter_checkpoint or bundled
    given = {
        "folder": folder and str(folder),
        "tenants": tenants or None,
        "engine.model": model,
        "draft_model": "" if draft_model == "none" else draft_model,
        "checkpoint": checkpoint,
    }
    overrides = [f"{key}={json.dumps(value, ensure_ascii=False)}" for key, value in given.items() if value is not None]
    arguments = [f"--set={override}" for override in (*overrides, *settings)]
    exec_module("paceline.training.learner", [*arguments, *(["--config", config] if config else [])])


@command.command("status")
@_folder_option
@handle_cli_errors
def status(folder: str | None) -> None:
    """Show the training progress and the learned drafter versions."""
    _show(folder)


@command.command("pin")
@click.argument("name", metavar="VERSION")
@_folder_option
@handle_cli_errors
def pin(name: str, folder: str | None) -> None:
    """Serve VERSION, or `base` for the original drafter, and pause learning."""
    _show(folder, lambda state: state.pinned_to(name))


@command.command("unpin")
@_folder_option
@handle_cli_errors
def unpin(folder: str | None) -> None:
    """Resume learning, from the version that is serving."""
    _show(folder, lambda state: state.changed(pinned="", paused_until=0.0))


@command.command("rollback")
@_folder_option
@handle_cli_errors
def rollback(folder: str | None) -> None:
    """Withdraw the canary, or else the serving version, and pin the version before it."""
    _show(folder, LearningState.rolled_back)


def _show(name: str | None, change: Callable[[LearningState], LearningState] | None = None) -> None:
    candidates = [LearningFolder(name)] if name else map(LearningFolder, sorted(default_root().glob("*")))
    found = [folder for folder in candidates if folder.state_file.exists()]
    if not found:
        raise BadInput(
            f"no learner has used {name or default_root()}; pass its --folder, or run `paceline serve --learn`"
        )
    if len(found) > 1:
        raise BadInput(f"pass one --folder of: {', '.join(f'{each.root} ({each.read().model_id})' for each in found)}")
    state = found[0].read()
    if change is not None:
        state = found[0].update(change).changed(message="routers and draft workers follow within seconds")
    click.echo("\n".join(learning_lines(state.status(time.time()))))
