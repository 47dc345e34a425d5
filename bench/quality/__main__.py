"""Measures what lossy settings and routing to a smaller model cost in task score, and what they save.

Answers are greedy, and scored by their final number, even if they are cut off. They are generated in large batches,
which changes no logit, and kept in --saved. Brackets hold 95 % intervals: t intervals for speed ratios, and otherwise
a paired bootstrap over the prompts. The cases:

  table     task score and speed of plain and speculative decoding, relaxed acceptance, and int8 and int4 weights. Speed
            is the decode rate of one stream, with the variants interleaved. Bars: speculative answers equal plain ones,
            and the timed responses repeat the start of the scored ones, except relaxed ones, which vary between runs.
  routing   cost and score of the built-in classifier's choice between --small-model and --model, beside each alone and
            random routing at equal cost. An answer costs its prompt and output tokens times the model's parameters.
            Classifiers and thresholds are cross-validated; the intervals leave out the variance of training. No bar.

Without --prompts, the problems are generated arithmetic. --quick cuts answers too short for meaningful scores.
"""

from __future__ import annotations

import asyncio
import sys
import tempfile
from argparse import ArgumentParser, Namespace
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path

from paceline.types.errors import InvalidRequest

from bench.lib import machine, stats
from bench.lib.arguments import SampleSize, base_parser
from bench.lib.report import benchmark_run
from bench.quality import routing, table
from bench.quality.generation import collect_answers
from bench.quality.problems import Problem, generated_problems, read_problems
from bench.quality.store import Answer, AnswerStore
from bench.quality.timing import time_variants
from bench.quality.variants import Deployment, Variant, table_variants
from bench.speculation.pair.cases import positive

CASES = ("table", "routing")


def parser() -> ArgumentParser:
    options = base_parser(__doc__)
    add = options.add_argument
    add("--cases", nargs="+", choices=CASES, default=CASES, help="cases to run (default: all)")
    add("--prompts", type=Path, metavar="FILE", help="questions, such as GSM8K's")
    add("--answers", type=Path, metavar="FILE", help="the reference answer to each of --prompts")
    add("--saved", type=Path, metavar="FOLDER", help="keep generated answers here, and reuse those of equal settings")
    add("--model", default="HuggingFaceTB/SmolLM2-1.7B-Instruct", help="target model (default: %(default)s)")
    add("--draft-model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="draft model (default: %(default)s)")
    add("--small-model", default="HuggingFaceTB/SmolLM2-360M-Instruct", help="cheaper model (default: %(default)s)")
    add("--relaxed-acceptance", type=float, default=0.3, metavar="A", help="its threshold (default: %(default)s)")
    for name, default, meaning in (
        ("--limit", SampleSize(100, quick=5), "prompts to score, from the start of the file"),
        ("--max-tokens", SampleSize(320, quick=8), "output tokens of a scored answer"),
        ("--streams", 32, "concurrent requests for scored answers"),
        ("--k", 3, "draft tokens per round"),
        ("--timed-prompts", SampleSize(6, quick=stats.MIN_REPEATS), "prompts to time"),
        ("--timed-tokens", SampleSize(64, quick=8), "output tokens of a timed response"),
    ):
        add(name, type=positive, default=default, metavar="N", help=f"{meaning} (default: %(default)s)")
    return options


def load_problems(options: ArgumentParser, arguments: Namespace) -> list[Problem]:
    """Exit with a usage error now rather than after an hour of generation."""
    if (arguments.prompts is None) != (arguments.answers is None):
        options.error("--prompts and --answers go together")
    if not 0 < arguments.relaxed_acceptance <= 1:
        options.error("--relaxed-acceptance must be above 0 and at most 1")
    problems = generated_problems(arguments.limit)
    if arguments.prompts:
        try:
            problems = read_problems(arguments.prompts, arguments.answers, arguments.limit)
        except InvalidRequest as error:
            options.error(str(error))
    if min(len({problem.question for problem in problems}), arguments.timed_prompts) < stats.MIN_REPEATS:
        options.error(f"intervals need at least {stats.MIN_REPEATS} prompts, both scored and timed")
    return problems


async def scored_answers(
    variants: Mapping[str, Variant], questions: Sequence[str], arguments: Namespace
) -> dict[str, list[Answer]]:
    with tempfile.TemporaryDirectory(prefix="paceline-quality-") as scratch:
        store = AnswerStore(arguments.saved or Path(scratch), arguments.max_tokens, machine.kernels())
        saved = [store.get(variant, question) for variant in variants.values() for question in questions]
        commits = Counter(answer.commit for answer in saved if answer)
        print(f"answers reused from an earlier run: {commits.total()} of {len(saved)}", flush=True)
        for commit, count in commits.items():
            print(f"  {count} generated at commit {commit}")
        return await collect_answers(variants, questions, store, arguments.streams)


async def measure(problems: Sequence[Problem], arguments: Namespace) -> bool:
    questions = [problem.question for problem in problems]
    rows = table_variants(arguments.model, arguments.draft_model, arguments.k, arguments.relaxed_acceptance)
    needed = dict(rows) if "table" in arguments.cases else {}
    if "routing" in arguments.cases:
        needed |= {"plain": rows["plain"], "small": Variant(Deployment(arguments.small_model))}
    source = arguments.prompts.name if arguments.prompts else "generated arithmetic"
    print(f"\n{len(problems)} prompts of {source}, greedy, at most {arguments.max_tokens} tokens")
    answers = await scored_answers(needed, questions, arguments)
    met = True
    if "table" in arguments.cases:
        met &= await table_case(problems, rows, answers, arguments)
    if "routing" in arguments.cases:
        routing_case(problems, answers, arguments)
    return met


async def table_case(
    problems: Sequence[Problem], rows: Mapping[str, Variant], answers: table.Answers, arguments: Namespace
) -> bool:
    questions = [problem.question for problem in problems[: arguments.timed_prompts]]
    print(f"\ncase table: {Path(arguments.model).name}, drafted by {Path(arguments.draft_model).name}")
    print(f"K = {arguments.k}, relaxed acceptance {arguments.relaxed_acceptance:g}; int8 and int4 do not speculate")
    print(f"speed: one stream, {len(questions)} prompts x {arguments.timed_tokens} tokens", flush=True)
    timed = await time_variants(rows, questions, arguments.timed_tokens)
    table.print_scores_and_speeds(problems, answers, timed)
    return table.judge_speculation(answers) & table.judge_reproduction(answers, timed)


def routing_case(problems: Sequence[Problem], answers: table.Answers, arguments: Namespace) -> None:
    print("\ncase routing: an answer costs its prompt and output tokens times the model's parameters")
    outcomes = []
    for size, model, own in (
        ("small", arguments.small_model, answers["small"]),
        ("large", arguments.model, answers["plain"]),
    ):
        num_parameters = routing.count_parameters(model)
        num_cut_off = sum(answer.is_cut_off for answer in own)
        print(f"{size}: {Path(model).name}, {num_parameters / 1e6:.0f} M parameters, {num_cut_off} answers cut off")
        outcomes.append(routing.Outcomes.of(problems, own, num_parameters))
    routing.print_routing([problem.question for problem in problems], *outcomes)


def main() -> int:
    options = parser()
    with benchmark_run(options) as arguments:
        met = asyncio.run(measure(load_problems(options, arguments), arguments))
    return int(arguments.check and not met)


if __name__ == "__main__":
    sys.exit(main())
