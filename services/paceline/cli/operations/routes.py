"""``paceline routes``."""

from collections import Counter
from pathlib import Path

import click

from paceline.common.files import output_kinds
from paceline.common.files.outputs import write_output
from paceline.common.files.prompts import Prompt, PromptFormat, load_prompts
from paceline.common.runtime.programs.output_options import OutputPath, check_outputs
from paceline.common.runtime.programs.prompt_options import prompt_format_options
from paceline.common.terminal.errors import handle_cli_errors
from paceline.common.terminal.table import printable, table
from paceline.common.types.errors import InvalidRequest
from paceline.router.routes import training
from paceline.router.routes.loading import load_routes, read_routes_config
from paceline.router.routes.schema import RouteRule


@click.group("routes")
def command() -> None:
    """Validate a routes file, or train a classifier for its rules."""


@command.command("check")
@click.argument("file")
@handle_cli_errors
def check(file: str) -> None:
    """Validate FILE and its classifiers as a router would, and print its version, hash and routes."""
    routes = load_routes(read_routes_config(file))
    rows = [("route", "rule", "conditions", "model", "fallbacks")]
    for alias, route in routes.config.routes.items():
        for rule in route.rules:
            fallbacks = route.fallbacks if rule.fallbacks is None else rule.fallbacks
            rows.append((alias, rule.name, _conditions(rule), rule.model, _others(fallbacks, rule.model)))
        rows.append((alias, "-", "-", route.model, _others(route.fallbacks, route.model)))
    click.echo(f"{routes.version}\n{table(rows)}")


def _conditions(rule: RouteRule) -> str:
    given = rule.model_dump(mode="json", exclude={"name", "model", "fallbacks"}, exclude_defaults=True)
    return " ".join(f"{name}={value}" for name, value in given.items()) or "-"


def _others(fallbacks: tuple[str, ...], selected: str) -> str:
    return ", ".join(model for model in fallbacks if model != selected) or "-"


@command.command("train")
@click.argument("prompts", type=click.Path(path_type=Path))
@click.option(
    "--output",
    type=OutputPath(output_kinds.CLASSIFIER),
    required=True,
    metavar="FILE",
    help="Where to write the classifier. An earlier classifier is replaced.",
)
@prompt_format_options
@handle_cli_errors
def train(*, prompts: Path, output: Path, prompt_format: PromptFormat) -> None:
    """Train a classifier on PROMPTS. A prompt's class is its `category`, or else the name of its file.

    Accuracy is measured on a fifth of the prompts, held out. The saved classifier is then trained on all of them.
    """
    check_outputs(prompts)
    examples = _examples(load_prompts(prompts, prompt_format))
    counts = Counter(example.label for example in examples)
    training.check_classes(counts)
    classes = sorted(counts)
    click.echo(printable(f"classes: {', '.join(f'{name} ({counts[name]})' for name in classes)}"))
    seen, held_out = training.split(examples)
    if seen and held_out:
        accuracy = training.accuracy(training.train(seen, classes), held_out)
        baseline = max(Counter(example.label for example in held_out).values()) / len(held_out)
        click.echo(f"accuracy on {len(held_out)} held-out prompts: {accuracy:.1%}; commonest class: {baseline:.1%}")
    else:
        click.echo("too few distinct prompts to measure accuracy")
    classifier = training.train(examples, classes)
    write_output("--output", output, output_kinds.CLASSIFIER, classifier.model_dump_json().encode())
    click.echo(printable(f"written: {output}"), err=True)


def _examples(prompts: list[Prompt]) -> list[training.Example]:
    """Labels that differ only in case are one class, under its commonest spelling."""
    labelled_files = {prompt.source for prompt in prompts if prompt.category}
    for prompt in prompts:
        if not prompt.category and prompt.source in labelled_files:
            problem = f"line {prompt.line} of {prompt.source} has no category, although other lines have one"
            raise InvalidRequest("PROMPTS", problem=problem, hint="fill it in, or remove the line")
    spellings: dict[str, str] = {}
    for label, _ in Counter(prompt.label for prompt in prompts).most_common():
        spellings.setdefault(label.casefold(), label)
    return [training.Example(prompt.turns[-1], spellings[prompt.label.casefold()]) for prompt in prompts]
