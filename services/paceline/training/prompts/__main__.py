"""``python -m paceline.training.prompts``."""

from collections.abc import Sequence
from pathlib import Path

import click

from paceline.common.runtime.programs.arguments import Command
from paceline.common.runtime.programs.command import report_error
from paceline.common.runtime.programs.output_options import OutputPath, check_outputs
from paceline.common.types.errors import InvalidRequest
from paceline.training.prompts import DOMAINS, PROMPTS_FOLDER, write_prompts


@click.command("python -m paceline.training.prompts", cls=Command)
@click.option("--count", type=int, required=True, help="Number of prompts per domain.")
@click.option("--seed", default=0, help="Random seed.")
@click.option("--out", type=OutputPath(PROMPTS_FOLDER), required=True, help="Output folder, created if missing.")
@click.option(
    "--domain", "domains", type=click.Choice(DOMAINS), multiple=True, help="Only this domain. May be repeated."
)
def command(count: int, seed: int, out: Path, domains: Sequence[str]) -> None:
    """Generate training prompts from model-written text and templates, as one JSON lines file per domain."""
    check_outputs()
    for domain in domains or DOMAINS:
        click.echo(f"{write_prompts(out, domain, count, seed)}: {count} prompts")


def main(arguments: Sequence[str] | None = None) -> int:
    try:
        command.run(arguments)
    except InvalidRequest as error:
        return report_error(error)
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
