"""Measures what a chat client gets, on held-out, model-written conversations.

A request sets only a seed and a length limit, so the model thinks and samples as it does by default. It is streamed
over HTTP, uncached, and timed whole. Figures are medians of ratios by conversation, with their range in parentheses or
their 95 % interval in brackets. A case is a format with a kernel variant. The measures and their bars:

  plain      defaults against plain decoding: at least 1.9 in bf16 and 1.35 in Q4_K_M, and 1 on every conversation;
             the estimate that `paceline up` prints is within 15 % of the median
  release    defaults against those of release 0.3.0, or of --against: at least 1.3
  previous   defaults against those of the last release, or of --against: at least 1
  untuned    the untuned draft against plain decoding and the defaults: no bar
  accepted   accepted length at K = 4 against the untuned draft's, once per format: at least 1.2, or 1.1 with
             --draft-model, or 0.99 with another --model
  rounds     a round of 2, 3 or 4 rows against the larger of a one-row round and their prefill: at most 1.2

No token may differ from plain decoding. A full run takes hours on two cores. Every finished request is saved, so the
same command resumes a killed run, and further measures or conversations add only the requests that are missing.
--report stores each case as pair_everyday_CASE. The measures plain and previous are stored by themselves, as
pair_everyday_CASE_speedup and pair_everyday_CASE_previous, and a run with only those replaces no other report.

--auto measures greedy decoding by kind of text, and has its own --help.
"""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from paceline.engine.backends.cpu import native
from paceline.engine.loader import resolver

from bench.everyday.options import add_list_option, case_name, everyday_parser
from bench.everyday.runner import Case, run_cases
from bench.lib.arguments import parse
from bench.lib.checkout import add_against_option
from bench.lib.progress import log_elapsed
from bench.speculation.pair.everyday.case import MEASURES, measure

BEST = "best"
AVX2 = "avx2"
SEPARATE_REPORTS = {"plain": "speedup", "previous": "previous"}  # the suffix of each such measure's report


def parser() -> ArgumentParser:
    options = everyday_parser(__doc__)
    add_list_option(options, "--measures", MEASURES)
    add_list_option(options, "--kernels", (BEST, AVX2))
    add_against_option(options)
    options.add_argument("--untuned-draft", default=resolver.DEMO, metavar="MODEL", help="(default: %(default)s)")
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
    measures = set(arguments.measures)
    for kernels in variants:
        for weights in arguments.formats:
            name = case_name(arguments, weights, kernels)
            if measures - SEPARATE_REPORTS.keys():
                cases[name] = partial(measure, arguments, weights, kernels, measures)
            # These come later, to reuse the samples that were taken in turn with other sides.
            for separate, suffix in SEPARATE_REPORTS.items():
                if separate in measures:
                    cases[f"{name}_{suffix}"] = partial(measure, arguments, weights, kernels, {separate})
        measures = measures - {"accepted"}  # it does not depend on speed
    return cases


def main(argv: Sequence[str], results: Path) -> int:
    options = parser()
    arguments = parse(options, "pair", argv)
    variants = kernels_to_force(arguments.kernels, [variant.name for variant in native.variants()])
    if not variants:
        options.error(f"--kernels: expected a variant that this processor can run, such as {BEST}")
    return run_cases("pair", plan_cases(arguments, variants), arguments, argv, results)
