"""Measures default settings against plain decoding, by number of streams. The traffic mixes all kinds of prompt.

  requests   bursts of whole requests with uncached prompts, over HTTP, on a cluster as `paceline up`
             starts it. Each burst runs with both settings, in alternating order. The bars: default settings reach at
             least 0.98 of plain decoding at every load, and no token differs. Each model has its own report. Times are
             corrected for the machine's drift, and --controls tests that correction.

Two more cases add fixed draft lengths, and plot per-request speed against total throughput. They need a named draft
model with the target's tokenizer.

  real       the real pair as `paceline up` starts it, over HTTP, from 1 to 32 streams. Prompts are cached, and a sample
             is the decode rate while all streams run. Figures are geometric means over samples in alternating order.
  simulated  the router, verifier and draft worker cores in virtual time, from 1 to 256 streams. Their engines replay a
             recording of the pair at invented GPU-like step times, and a finished request is replaced at once. Default
             settings draft ahead. Only that is charged its host time; the scheduler's is measured separately.

The bars of both: default settings reach at least 0.98 of plain decoding and 0.97 of the best fixed K at every load, the
calibration error is at most 0.05, scheduling takes at most 1 % of a step, and no token differs. In at least one case,
default settings must reach 1.1 times the best fixed K at some load.
"""

from __future__ import annotations

import asyncio
import sys
from argparse import ArgumentParser
from pathlib import Path

from bench.lib import report, stats
from bench.lib.arguments import SampleSize, base_parser
from bench.speculation.load import real, simulated, whole_requests
from bench.speculation.load.curves import LoadCurves
from bench.speculation.pair import cases
from bench.speculation.pair.testbed import QUANTISED

GAIN_BAR = 1.1
_GRIDS = {"real": real.measure, "simulated": simulated.measure}
_CASES = ("requests", *_GRIDS)


def counts(text: str) -> list[int]:
    return [cases.positive(word) for word in text.split(",")]


def parser() -> ArgumentParser:
    options = base_parser(__doc__)
    cases.add_options(options, _CASES, per_kind=SampleSize(4, quick=1), max_tokens=SampleSize(40, quick=6))
    add = options.add_argument
    add(
        "--samples",
        type=counts,
        default=SampleSize([5], quick=[1]),
        metavar="A,B",
        help="samples per setting at each load; the last number repeats (default: %(default)s)",
    )
    add(
        "--streams",
        type=counts,
        default=SampleSize([1, 2, 4, 8, 16, 32], quick=[1, 8]),
        metavar="A,B",
        help="loads on the real pair (default: %(default)s)",
    )
    add("--weights", choices=QUANTISED, help="quantise the target's weights")
    add(
        "--background",
        type=cases.positive,
        default=SampleSize(80, quick=10),
        metavar="WORDS",
        help="unrelated text before each prompt of the case `requests` (default: %(default)s)",
    )
    add(
        "--controls",
        type=cases.positive,
        default=0,
        metavar="N",
        help="bursts that test the drift correction; use a multiple of 6",
    )
    add("--plots", type=Path, default=Path("out"), metavar="FOLDER", help="where to write plots (default: %(default)s)")
    return options


async def main(argv: list[str]) -> int:
    arguments = cases.parse_options("load", parser(), _CASES, argv)
    measured: list[LoadCurves] = []

    async def run_grid(name: str) -> bool:
        curves, checks = await _GRIDS[name](arguments)
        measured.append(curves)
        met = [curves.judge(), *checks]
        curves.plot(arguments.plots / f"load-{name}.png")
        if len(measured) == len(_GRIDS.keys() & arguments.cases):
            gain = max(one.highest_gain for one in measured)
            met.append(stats.at_least("highest ratio to the best fixed K, in any case", gain, GAIN_BAR))
        return all(met)

    passed = {}
    for case in arguments.cases:
        name = f"load_{case}" if case in _GRIDS else whole_requests.report_name(arguments)
        print()
        with report.reporting(name, arguments):
            print(f"{report.header('load', argv)}\n\ncase {case}", flush=True)
            passed[case] = await (run_grid(case) if case in _GRIDS else whole_requests.measure(arguments))
    return cases.exit_status(passed, check=arguments.check)


if __name__ == "__main__":
    sys.exit(asyncio.run(main(sys.argv[1:])))
