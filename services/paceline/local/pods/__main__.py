"""``python -m paceline.local.pods``: the init container that completes a worker's configuration."""

from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import click
import yaml

from paceline.common.config.draft import DraftConfig
from paceline.common.config.loading import load
from paceline.common.config.verifier import VerifierConfig
from paceline.common.files.output_kinds import POD_CONFIG
from paceline.common.files.outputs import signed_yaml, write_output
from paceline.common.files.strict_yaml import read_yaml
from paceline.common.files.text import open_text
from paceline.common.runtime.programs import command
from paceline.common.runtime.programs.arguments import Command
from paceline.common.runtime.programs.output_options import OutputPath, check_outputs
from paceline.common.runtime.programs.process import exit_on_sigterm_as_pid_1
from paceline.common.types.capabilities import VLLM
from paceline.common.types.errors import PacelineError
from paceline.local.gpu.inventory import find_gpus
from paceline.local.pods import cpu, gpu
from paceline.local.pods.settings import PodPlan


@click.command("python -m paceline.local.pods", cls=Command)
@click.argument("service", type=click.Choice(["verifier", "draft"]))
@click.option("--config", required=True, metavar="FILE", help="The worker's configuration.")
@click.option("--plan", "plan_file", required=True, metavar="FILE", help="What to choose, and from which inputs.")
@click.option(
    "--output",
    type=OutputPath(POD_CONFIG),
    required=True,
    metavar="FILE",
    help="Where to write the completed configuration.",
)
@click.option("--limit-mib", type=click.IntRange(0), default=0, help="The pod's memory limit; 0 means none.")
def cli(service: str, config: str, plan_file: str, output: Path, limit_mib: int) -> None:
    """Choose a drafter and plan memory as `paceline serve` does, and download the models."""
    check_outputs(Path(config), Path(plan_file))
    progress = partial(command.log_line, "plan")
    plan = load(PodPlan, plan_file, option="--plan")
    if service == "draft":
        settings = cpu.draft_settings(load(DraftConfig, config).target, plan, progress)
    elif (verifier := load(VerifierConfig, config)).engine.name == VLLM:
        settings = gpu.verifier_settings(verifier, plan, find_gpus(), progress)
    else:
        settings = cpu.verifier_settings(verifier, plan, limit_mib << 20, progress)
    _write(Path(config), settings, output)


def _write(config: Path, settings: Mapping[str, Any], output: Path) -> None:
    """Variables stay unexpanded, so that no password reaches the node's disk."""
    with open_text(config, "--config") as file:
        values = read_yaml(file).plain()
    for key, value in settings.items():
        section, _, name = key.rpartition(".")
        group = values.setdefault(section, {}) if section else values
        group[name] = value
    write_output("--output", output, POD_CONFIG, signed_yaml(yaml.safe_dump(values), POD_CONFIG))


def main(arguments: Sequence[str] | None = None) -> int:
    try:
        cli.run(arguments)
    except (PacelineError, OSError) as error:
        return command.report_error(error)
    return 0


if __name__ == "__main__":
    exit_on_sigterm_as_pid_1()
    raise SystemExit(main())
