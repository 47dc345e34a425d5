"""Measures what a chat client gets, on held-out, model-written conversations.

A request sets only a seed and a length limit, so the model thinks and samples as it does by default. It is streamed
over HTTP, uncached, and timed whole. Figures are medians of ratios by conversation, with their range in parentheses or
their 95 % interval in brackets. A case is a format with a kernel variant. The measures and their bars:

  plain      defaults against plain decoding: at least 1.9 in bf16 and 1.35 in Q4_K_M, and 1 on every conversation;
             the estimate that `paceline serve` prints is within 15 % of the median
  previous   defaults against those of release 0.4.0, or of --against: at least 1.1, or 1.25 with
             --model allenai/OLMo-2-0425-1B-Instruct; the draft worker takes at most 250 MB more
  accepted   accepted length at K = 4 against that release's, in the first case only: at least 1 in English, and 1.1
             in other languages, which are answered without thinking
  rounds     a round of 2, 3 or 4 rows against the larger of a one-row round and their prefill: at most 1.2

Other models need only be no slower. The speed of decoding alone is printed beside that of whole requests.
No token may differ from plain decoding. A full run takes hours on two cores. Every finished request is saved, so the
same command resumes a killed run, and further measures or conversations add only the requests that are missing.
--report stores the measures as pair_everyday_CASE with the suffixes _speedup, _previous, _accepted and none.

--auto measures greedy decoding by kind of text, and has its own --help.
"""

from argparse import ArgumentParser, Namespace
from collections.abc import Sequence
from itertools import product
from pathlib import Path

from paceline.common.types.workers import AUTO
from paceline.engine.backends.cpu import native

from bench.everyday.options import add_list_option, case_name, everyday_parser, model_name
from bench.everyday.runner import Case, run_cases
from bench.lib.arguments import parse
from bench.lib.checkout import add_against_option
from bench.lib.progress import log_elapsed
from bench.speculation.pair.everyday.case import Measures

BEST = "best"
AVX2 = "avx2"
MEASURES = {"plain": "_speedup", "previous": "_previous", "accepted": "_accepted", "rounds": ""}  # report suffixes


def parser() -> ArgumentParser:
    options = everyday_parser(__doc__)
    add_list_option(options, "--measures", MEASURES)
    add_list_option(options, "--kernels", (BEST, AVX2))
    add_against_option(options)
    options.add_argument(
        "--previous-draft",
        "--untuned-draft",
        type=model_name,
        default=AUTO,
        metavar="MODEL",
        help="draft model of the release's side (default: %(default)s)",
    )
    return options


def kernels_to_force(requested: Sequence[str], available: Sequence[str]) -> list[str]:
    """Return each distinct variant once. The best, which is the first of ``available``, has an empty name."""
    forced = []
    for name in requested:
        if name in (BEST, *available[:1]):
            forced.append("")
        elif name in available:
            forced.append(name)
        else:
            log_elapsed(f"skipping the {name} kernels, which this processor cannot run")
    return list(dict.fromkeys(forced))


def plan_cases(arguments: Namespace, variants: Sequence[str]) -> dict[str, Case]:
    cases: dict[str, Case] = {}
    selected = arguments.measures
    for kernels, weights in product(variants, arguments.formats):
        measures = Measures(arguments, weights, kernels)
        for name in selected:
            cases[case_name(arguments, weights, kernels) + MEASURES[name]] = getattr(measures, name)
        selected = [name for name in selected if name != "accepted"]  # it hardly depends on the format
    return cases


def main(argv: Sequence[str], results: Path) -> int:
    options = parser()
    arguments = parse(options, "pair", argv)
    variants = kernels_to_force(arguments.kernels, [variant.name for variant in native.variants()])
    if not variants:
        options.error(f"--kernels: expected a variant that this processor can run, such as {BEST}")
    return run_cases("pair", plan_cases(arguments, variants), arguments, argv, results)
