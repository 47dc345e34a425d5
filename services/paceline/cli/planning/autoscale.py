"""``paceline autoscale``."""

import sys

import click
import yaml

from paceline.autoscaler.kubernetes.main import main
from paceline.autoscaler.kubernetes.manifests import scaler_manifests
from paceline.autoscaler.kubernetes.settings import AutoscalerConfig
from paceline.common.config.loading import load
from paceline.common.terminal.errors import handle_cli_errors
from paceline.common.types.errors import InvalidRequest


@click.command("autoscale")
@click.option(
    "--config", metavar="FILE", help="YAML configuration file; `python -m paceline.autoscaler --help` lists its keys."
)
@click.option(
    "--set",
    "overrides",
    metavar="KEY=VALUE",
    multiple=True,
    help="Override a configuration key, given as a dotted path. Repeatable.",
)
@click.option("--dry-run", is_flag=True, help="Report scaling decisions without applying them (sets mode=export).")
@click.option(
    "--print-keda",
    "prometheus",
    metavar="PROMETHEUS_URL",
    help="Print KEDA ScaledObjects that apply the decisions of a dry run.",
)
@click.option("--print-hpa", is_flag=True, help="Print HorizontalPodAutoscalers that apply the decisions of a dry run.")
@click.option(
    "--namespace",
    default="",
    help="Namespace of the printed objects. Without it, KEDA also follows same-named pools in other namespaces.",
)
@handle_cli_errors
def command(
    *,
    config: str | None,
    overrides: tuple[str, ...],
    dry_run: bool,
    prometheus: str | None,
    print_hpa: bool,
    namespace: str,
) -> None:
    """Autoscale a verifier pool and a draft worker pool together on Kubernetes, logging each decision's reason.

    The Helm chart runs this for pools whose scaling.owner is `autoscaler`. Use `paceline simulate` to test it on a
    trace first.
    """
    if prometheus or print_hpa:
        objects = list(scaler_manifests(load(AutoscalerConfig, config, overrides), prometheus or "", namespace))
        if not objects:
            raise InvalidRequest("verifiers.deployment", expected="a Deployment's name", got=None)
        if prometheus and not namespace:
            click.echo("warning: without --namespace, the query matches same-named pools in every namespace", err=True)
        click.echo(yaml.safe_dump_all(objects), nl=False)
        return
    settings = [f"--set={override}" for override in (*overrides, *["mode=export"] * dry_run)]
    sys.exit(main([*settings, *([f"--config={config}"] if config else [])]))
