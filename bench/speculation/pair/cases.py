"""Options and stored reports of benchmarks that run independent cases on a model pair."""

from argparse import ArgumentParser, Namespace
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from pathlib import Path

from paceline.common.types.errors import InvalidRequest

from bench.lib import report
from bench.lib.arguments import SampleSize, parse
from bench.speculation.pair import workload


def positive(text: str) -> int:
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


def add_options(
    options: ArgumentParser, names: Collection[str], *, per_kind: SampleSize, max_tokens: SampleSize
) -> None:
    add = options.add_argument
    add(
        "--cases",
        type=lambda text: text.split(","),
        default=list(names),
        metavar="A,B",
        help="cases to run (default: all)",
    )
    add("--model", default="HuggingFaceTB/SmolLM2-1.7B-Instruct", help="target model (default: %(default)s)")
    add("--draft-model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="draft model (default: %(default)s)")
    add(
        "--prompts",
        type=Path,
        default=workload.HELD_OUT,
        metavar="FOLDER",
        help="JSONL files, one per kind of prompt (default: the held-out set)",
    )
    add("--per-kind", type=positive, default=per_kind, metavar="N", help="prompts of each kind (default: %(default)s)")
    add(
        "--max-tokens",
        type=positive,
        default=max_tokens,
        metavar="N",
        help="output tokens per request (default: %(default)s)",
    )
    add("--set", action="append", default=[], metavar="SERVICE.KEY=VALUE", help="override a setting in every cluster")


def parse_options(name: str, options: ArgumentParser, names: Collection[str], argv: Sequence[str]) -> Namespace:
    arguments = parse(options, name, argv)
    if unknown := [case for case in arguments.cases if case not in names]:
        options.error(f"unknown cases {unknown}; expected some of {', '.join(names)}")
    try:
        workload.load(arguments.prompts, arguments.per_kind)
    except (ValueError, InvalidRequest) as error:
        options.error(str(error))
    return arguments


def exit_status(passed: Mapping[str, bool], *, check: bool) -> int:
    """Print which cases failed."""
    failed = [name for name, met in passed.items() if not met]
    print(f"\n{len(passed) - len(failed)} of {len(passed)} cases passed; failed: {', '.join(failed) or 'none'}")
    return 1 if failed and check else 0


async def run(
    name: str, options: ArgumentParser, cases: Mapping[str, Callable[[Namespace], Awaitable[bool]]], argv: Sequence[str]
) -> int:
    """Run the selected cases, each with its own report, and return the exit status."""
    arguments = parse_options(name, options, cases, argv)
    passed = {}
    for case in arguments.cases:
        print()
        with report.reporting(f"{name}_{case}", arguments):
            print(f"{report.header(name, argv)}\n\ncase {case}", flush=True)
            passed[case] = await cases[case](arguments)
    return exit_status(passed, check=arguments.check)
