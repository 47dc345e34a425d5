"""``paceline autoscale``."""

from __future__ import annotations

import sys

import click
import yaml

from paceline.autoscaler.__main__ import main
from paceline.autoscaler.followers import followers
from paceline.autoscaler.settings import AutoscalerConfig
from paceline.cli.errors import told
from paceline.nouns.errors import InvalidRequest
from paceline.runtime.config import load


@click.command("autoscale")
@click.option("--config", metavar="FILE", help="YAML; `python -m paceline.autoscaler --help` lists its fields.")
@click.option("--set", "overrides", metavar="KEY=VALUE", multiple=True, help="One field, dotted; repeatable.")
@click.option("--dry-run", is_flag=True, help="Tell what would be done, and change nothing: mode `export`.")
@click.option("--print-keda", "prometheus", metavar="PROMETHEUS_URL", help="Print ScaledObjects that follow a dry run.")
@click.option("--print-hpa", is_flag=True, help="Print HorizontalPodAutoscalers that do.")
@told
def command(
    *, config: str | None, overrides: tuple[str, ...], dry_run: bool, prometheus: str | None, print_hpa: bool
) -> None:
    """Scale a pool of verifiers and one of draft workers together, on Kubernetes, and say why.

    The chart runs it for pools whose scaling.owner is `autoscaler`. `paceline simulate` tries it on a trace first.
    """
    if prometheus or print_hpa:
        objects = list(followers(load(AutoscalerConfig, config, overrides), prometheus or ""))
        if not objects:
            raise InvalidRequest("verifiers.deployment", expected="a Deployment's name", got="")
        click.echo(yaml.safe_dump_all(objects), nl=False)
        return
    settings = [f"--set={each}" for each in (*overrides, *["mode=export"] * dry_run)]
    sys.exit(main([*settings, *([f"--config={config}"] if config else [])]))
