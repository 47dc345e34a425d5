"""The ``paceline`` command. A command's module is imported when the command runs, so that ``--help`` is instant."""

from __future__ import annotations

import importlib
import os
import sys
from types import TracebackType
from typing import Any

try:
    import click
except ModuleNotFoundError:
    raise SystemExit("Error: the command line isn't installed; pip install 'paceline[cli]' brings it") from None

from paceline.cli import aliases

COMMANDS = {
    "up": "Start a cluster on this machine and keep it running.",
    "generate": "Generate one answer, streamed.",
    "chat": "Talk to a model.",
    "eval": "Measure how well drafters do on prompts of yours.",
    "status": "Show models, workers and counters of a running cluster.",
    "drain": "Have a worker hand its sessions over, and wait until it is safe to stop.",
    "cache": "Look after prefixes kept on disk: what is there, whether it is whole, how much it will take; warm it.",
    "dataset": "Capture a target's hidden states for training; plan and verify such target caches.",
    "train": "Train a drafter on a target cache.",
    "drafter": "Export and import trained drafters: vLLM's speculators, DeepSpec; import EAGLE-3.",
    "audit": "Tell which model wrote each token of a request; verify the audit log.",
    "replay": "Ask an audited request again, and compare.",
    "failures": "List requests that failed, or tell all about one.",
    "trace": "Tell who wrote each token of a request, from Jaeger.",
    "guardrails": "Check rules on drafters, and try them on recorded traffic.",
    "simulate": "Replay requests on a simulated cluster: what would they see, and what would it cost?",
    "autoscale": "Scale verifiers and draft workers together, on Kubernetes.",
    "models": "Fetch and list models on this machine.",
    "doctor": "Check whether this machine is ready.",
}
_FOLDERS = dict.fromkeys(("simulate", "autoscale"), "planning.")
_FOLDERS |= dict.fromkeys(("audit", "replay", "failures", "trace", "guardrails"), "provenance.")


class Commands(click.Group):
    """Command NAME is the attribute ``command`` of ``paceline.cli.NAME``, or of that module in its folder."""

    def invoke(self, ctx: click.Context) -> Any:
        with aliases.plain_deprecation_warnings():
            return super().invoke(ctx)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        # Shell completion parses unfinished command lines, which must be neither redirected nor warned about.
        return super().resolve_command(ctx, args if ctx.resilient_parsing else aliases.translate(args))

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in COMMANDS:
            return None
        try:
            command = importlib.import_module(f"paceline.cli.{_FOLDERS.get(cmd_name, '')}{cmd_name}").command
        except ModuleNotFoundError as error:
            missing = f"{cmd_name} needs {error.name}, which isn't installed; pip install 'paceline[all]'"
            raise click.ClickException(missing) from error
        assert isinstance(command, click.Command)
        return _versioned(command)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl(list(COMMANDS.items()))


def _versioned(command: click.Command) -> click.Command:
    """With ``--version``, unless the command is a process of its own, which tells it itself."""
    known = {name for parameter in command.params for name in parameter.opts}
    if "--version" not in known and not command.context_settings.get("ignore_unknown_options"):
        command = click.version_option(package_name="paceline", prog_name="paceline")(command)
    for inner in command.commands.values() if isinstance(command, click.Group) else ():
        _versioned(inner)
    return command


@click.group(cls=Commands, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 120})
@click.version_option(package_name="paceline")
def paceline() -> None:
    """Distributed speculative decoding: draft workers guess, target verifiers decide, output is lossless."""


def main() -> None:
    """The console script."""
    if not os.environ.get("PACELINE_TRACEBACK"):
        sys.excepthook = _tell_bug
    paceline.main(prog_name="paceline")


def _tell_bug(kind: type[BaseException], error: BaseException, traceback: TracebackType | None) -> None:
    click.echo(f"Error: a bug of paceline: {kind.__name__}: {error}; PACELINE_TRACEBACK=1 shows where", err=True)


if __name__ == "__main__":
    main()
