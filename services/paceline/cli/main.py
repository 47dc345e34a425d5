"""The ``paceline`` command. Each subcommand's module is imported on demand, so that ``--help`` is fast."""

import gc
import importlib
import os
from typing import Any

try:
    import click
except ModuleNotFoundError:
    raise SystemExit("Error: the CLI is not installed; in the Paceline checkout, run pip install '.[cli]'") from None

from paceline.common.config.variables import misspelt_variables
from paceline.common.runtime.machine.heap import GC_THRESHOLD
from paceline.common.runtime.programs.key_log import ignore_unwritable_key_log
from paceline.common.runtime.programs.locales import restart_in_utf8_if_ascii, substitute_unencodable_output
from paceline.common.runtime.programs.process import exit_on_sigterm_as_pid_1
from paceline.common.runtime.programs.suggestions import suggesting_commands
from paceline.common.terminal.internal_errors import report_internal_errors

_COMMANDS_BY_HEADING = {
    "Serve and use a model": {
        "serve": "Start a local cluster.",
        "up": "Another name for `serve`.",
        "chat": "Chat with a model interactively.",
        "generate": "Stream a completion for one prompt.",
        "models": "Fetch, list and remove models on this machine.",
        "doctor": "Check that this machine can run Paceline.",
    },
    "Operate a cluster": {
        "status": "Show models, workers and counters of a running cluster.",
        "drain": "Migrate a worker's sessions and wait until it is safe to stop.",
        "cache": "Inspect, verify, size and warm the prefix cache.",
        "routes": "Validate model routes and train their classifiers.",
        "guardrails": "Validate drafter guardrails and test them against recorded traffic.",
        "usage": "Report tokens and cost by tenant, model, query type and prompt version.",
        "autoscale": "Autoscale verifier and draft worker pools on Kubernetes.",
    },
    "Measure and plan": {
        "advise": "Predict what speculation gains on your prompts, and recommend a drafter.",
        "eval": "Measure drafter acceptance and speed-up on your own prompts.",
        "plan": "Write Helm values for a model and a kind of GPU.",
        "simulate": "Estimate latency and cost on a simulated cluster.",
    },
    "Investigate requests": {
        "audit": "Show which model produced each token of a request; verify the audit log.",
        "trace": "Show a request's per-token provenance from its Jaeger trace.",
        "failures": "List failed requests, or show one in detail.",
        "replay": "Rerun an audited request and compare the output.",
    },
    "Train drafters": {
        "adapt": "Fine-tune a draft model for a target, without any traffic.",
        "learn": "Train the drafter on a cluster's own traffic; pin or roll back its versions.",
        "dataset": "Capture, size and verify target caches (drafter training data).",
        "train": "Train a drafter on a target cache.",
        "drafter": "Convert drafters to and from vLLM speculators and DeepSpec; import EAGLE-3.",
    },
}
COMMANDS = {name: summary for commands in _COMMANDS_BY_HEADING.values() for name, summary in commands.items()}
_COMMANDS_BY_PACKAGE = {
    "serving": ("serve",),
    "generation": ("generate", "chat", "eval"),
    "operations": ("status", "drain", "cache", "routes", "models", "doctor"),
    "training": ("adapt", "dataset", "train", "learn", "drafter"),
    "provenance": ("audit", "replay", "failures", "trace", "guardrails", "usage"),
    "planning": ("advise", "plan", "simulate", "autoscale"),
}
_PACKAGES = {name: package for package, names in _COMMANDS_BY_PACKAGE.items() for name in names}


class LazyGroup(click.Group):
    """Loads command NAME lazily, as the ``command`` attribute of the module NAME in its package."""

    def invoke(self, ctx: click.Context) -> Any:
        for warning in misspelt_variables(os.environ):
            click.echo(f"warning: {warning}", err=True)
        with suggesting_commands():
            return super().invoke(ctx)

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in COMMANDS:
            return None
        module = "serve" if cmd_name == "up" else cmd_name
        try:
            command = importlib.import_module(f"paceline.cli.{_PACKAGES[module]}.{module}").command
        except ModuleNotFoundError as error:
            message = f"{cmd_name} requires {error.name}; in the Paceline checkout, run pip install '.[all]'"
            raise click.ClickException(message) from error
        assert isinstance(command, click.Command)
        return _with_version_option(command)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, COMMANDS))
        for heading, commands in _COMMANDS_BY_HEADING.items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(width), summary) for name, summary in commands.items()])


def _with_version_option(command: click.Command) -> click.Command:
    """Add ``--version``, except to commands that pass their arguments to another program."""
    known = {name for parameter in command.params for name in parameter.opts}
    if "--version" not in known and not command.context_settings.get("ignore_unknown_options"):
        command = click.version_option(package_name="paceline", prog_name="paceline")(command)
    for subcommand in command.commands.values() if isinstance(command, click.Group) else ():
        _with_version_option(subcommand)
    return command


@click.group(cls=LazyGroup, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 120})
@click.version_option(package_name="paceline")
def paceline() -> None:
    """Distributed speculative decoding: draft workers propose tokens and verifiers check them against the target."""


def main() -> None:
    restart_in_utf8_if_ascii()
    substitute_unencodable_output()
    gc.set_threshold(GC_THRESHOLD)  # or importing a command takes a fifth longer
    exit_on_sigterm_as_pid_1()
    report_internal_errors()
    ignore_unwritable_key_log()
    paceline.main(prog_name="paceline")


if __name__ == "__main__":
    main()
