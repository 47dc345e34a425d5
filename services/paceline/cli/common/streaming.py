"""Generation options, streamed output and the summary line, shared by ``generate`` and ``chat``."""

import dataclasses
import os
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Literal, cast

import click
from paceline_client import (
    GenerateOptions,
    InvalidRequestError,
    RetryPolicy,
    Speculation,
    SpeculationMetrics,
    Started,
    Stream,
)
from paceline_client import PacelineError as ClientError

from paceline.cli.common.ingress_tls import tls_options
from paceline.cli.common.options import address_option, api_key_option, model_option
from paceline.common.terminal.controls import escape_controls
from paceline.common.terminal.paint import SourceColorizer, legend, use_color
from paceline.common.terminal.table import printable

INTERACTIVE_RETRY = RetryPolicy(budget_s=5.0)
"""A short retry budget, because an interactive user is waiting and can rerun the command."""
UNAUDITED = "unaudited: sent before the audit log recorded it"

_OPTIONS = (
    address_option,
    api_key_option,
    model_option,
    click.option("--temperature", type=float, help="Sampling temperature; 0 is greedy."),
    click.option("--top-k", type=int, help="Sample from the K most likely tokens; 0 disables the limit."),
    click.option(
        "--top-p", type=float, help="Sample from the smallest set of tokens whose total probability reaches this value."
    ),
    click.option("--min-p", type=float, help="Minimum token probability, relative to the most likely token."),
    click.option(
        "--repetition-penalty", type=float, help="Values above 1 penalise tokens that occur in the prompt or output."
    ),
    click.option(
        "--presence-penalty", type=float, help="Subtracted from the logit of each token that occurs in the output."
    ),
    click.option(
        "--frequency-penalty", type=float, help="Subtracted from a token's logit once per occurrence in the output."
    ),
    click.option("--seed", type=int, help="Random seed, for reproducible output. [default: chosen by the server]"),
    click.option("--max-tokens", type=int, help="Maximum number of tokens to generate."),
    click.option("--min-tokens", type=int, help="Minimum number of tokens to generate before a stop token is allowed."),
    click.option("--stop", multiple=True, metavar="TEXT", help="Stop sequence. Repeatable."),
    click.option(
        "--speculation",
        default="auto",
        metavar="auto|off|K",
        help="Draft length: adaptive, off, or K tokens per round. [default: auto]",
    ),
    click.option("--drafter", default="", help="Name of the drafter to use. [default: chosen by the server]"),
    click.option(
        "--verification-mode", type=click.Choice(["agreement", "rejection"]), help="Rule for accepting draft tokens."
    ),
    click.option(
        "--relaxed-acceptance",
        type=float,
        help="Lossy: accept a draft token whose probability is at least this fraction of the most likely token's.",
    ),
    click.option("--no-color", is_flag=True, help="Disable colour. Implied by NO_COLOR or piped output."),
)


def generation_options(command: Callable[..., None]) -> Callable[..., None]:
    command = tls_options(command)
    for option in reversed(_OPTIONS):
        command = option(command)
    return command


def build_request(
    *, speculation: str, drafter: str, stop: tuple[str, ...], model: str, **sampling: float | str | None
) -> GenerateOptions:
    """Convert command-line options to SDK options."""
    return cast(
        GenerateOptions,
        {"model": model, "stop": stop, "speculation": parse_speculation(speculation, drafter), **sampling},
    )


def parse_speculation(text: str, drafter: str) -> Speculation:
    """Parse a --speculation value: ``auto``, ``off`` or a draft length."""
    if text.isdecimal():
        return Speculation("fixed", int(text), drafter)
    if text not in {"auto", "off"}:
        raise InvalidRequestError.of_field("--speculation", expected="auto, off or a whole number K", got=text)
    return Speculation(cast(Literal["auto", "off"], text), drafter=drafter)


@dataclass(frozen=True, slots=True)
class StreamedOutput:
    text: str
    tokens: int
    seconds: float
    first_token_s: float | None
    speculation: SpeculationMetrics | None  # None if it was interrupted
    interrupted: bool = False
    request_id: str = ""
    unaudited: bool = False
    routing: str = ""  # which model answered, if the request named a route

    @property
    def tokens_per_second(self) -> float:
        return self.tokens / self.seconds if self.seconds > 0 else 0.0


def stdout_uses_color(wanted: bool) -> bool:
    return use_color(terminal=sys.stdout.isatty(), wanted=wanted, environ=os.environ)


def show(stream: Stream, *, color: bool, write: Callable[[str], None] | None = None) -> StreamedOutput:
    """Stream a completion to ``write`` (stdout by default). Ctrl-C cancels it and returns the partial output."""
    colorizer = SourceColorizer(color=color)
    write = write or _write
    terminal = sys.stdout.isatty()
    start_s = time.monotonic()
    ttft_s = None
    interrupted = False
    try:
        for chunk in stream:
            ttft_s = ttft_s or time.monotonic() - start_s
            write(colorizer.paint(dataclasses.replace(chunk, text=escape_controls(chunk.text)) if terminal else chunk))
    except KeyboardInterrupt:
        interrupted = True
    except ClientError:
        _end_line(stream, write)
        if stream.received.unaudited:
            click.echo(UNAUDITED, err=True)
        raise
    finally:
        stream.close()
    _end_line(stream, write)
    received = stream.received
    return StreamedOutput(
        received.text,
        len(received.tokens),
        time.monotonic() - start_s,
        ttft_s,
        stream.speculation,
        interrupted,
        received.started.request_id if received.started else "",
        received.unaudited,
        _describe_routing(received.started),
    )


def _describe_routing(started: Started | None) -> str:
    if started is None or started.route is None:
        return ""
    failures = ", ".join(f"{model} {reason}" for model, reason in started.route.failed)
    return printable(f"model {started.model}" + (f" (FALLBACK: {failures})" if failures else ""))


def _end_line(stream: Stream, write: Callable[[str], None]) -> None:
    """End the output with a newline, so that the shell prompt and messages start on their own line."""
    text = stream.received.text
    if text and not text.endswith("\n"):
        write("\n")


def _write(text: str) -> None:
    if text:
        click.echo(text, nl=False, color=True)  # Otherwise click removes escape sequences from piped text.


def format_summary(output: StreamedOutput) -> str:
    parts = [f"{output.tokens} tokens in {output.seconds:.2f} s", f"{output.tokens_per_second:.1f} tokens/s"]
    if output.first_token_s is not None:
        parts.append(f"TTFT {output.first_token_s:.2f} s")
    if output.request_id:
        parts.append(f"request {output.request_id}")
    if output.routing:
        parts.append(output.routing)
    if output.unaudited:
        parts.append(UNAUDITED)
    if output.interrupted:
        return " · ".join([*parts, "interrupted"])
    metrics = output.speculation
    if metrics is not None:
        tau = metrics.accepted_length
        parts.append(f"τ {tau:.2f}" if tau is not None else "τ –")
        parts.append(
            f"accepted {_percent(metrics.accepted_tokens, metrics.drafted_tokens)} of drafted, "
            f"{_percent(metrics.accepted_tokens, metrics.verified_tokens)} of verified"
        )
        parts.append(f"{metrics.rounds} rounds")
    return " · ".join(parts)


def print_summary(output: StreamedOutput, *, color: bool) -> None:
    if color:
        click.echo(legend(), err=True, color=True)
    click.echo(format_summary(output), err=True)


def _percent(part: int, whole: int) -> str:
    return f"{100 * part / whole:.0f} %" if whole else "–"


def metrics_json(metrics: SpeculationMetrics) -> dict[str, Any]:
    """Speculation metrics with their derived rates."""
    drafted = metrics.drafted_tokens
    return {
        **dataclasses.asdict(metrics),
        "accepted_length": metrics.accepted_length,
        "committed_per_round": metrics.committed_per_round,
        "acceptance_rate_verified": metrics.acceptance_rate,
        "acceptance_rate_drafted": metrics.accepted_tokens / drafted if drafted else None,
    }
