"""Measures per-request speed against total throughput, for default settings, plain decoding and fixed draft lengths.

The traffic mixes all kinds of prompt. At a given number of streams, per-request speed is the throughput divided by it.
Each case writes a plot. The cases:

  real       the real pair as `paceline up` starts it, over HTTP, from 1 to 32 streams. Prompts are cached, and a sample
             is the decode rate while all streams run. Figures are geometric means over samples in alternating order.
  simulated  the router, verifier and draft worker cores in virtual time, from 1 to 256 streams. Their engines replay a
             recording of the pair at invented GPU-like step times, and a finished request is replaced at once. Every
             setting may draft ahead. Only that is charged its host time; the scheduler's is measured separately.

The bars of both: default settings reach at least 0.98 of plain decoding and 0.97 of the best fixed K at every load, the
calibration error is at most 0.05, scheduling takes at most 1 % of a step, and no token differs. In at least one case,
default settings must reach 1.1 times the best fixed K at some load.
"""

from __future__ import annotations

import asyncio
import sys
from argparse import ArgumentParser, Namespace
from functools import partial
from pathlib import Path

from bench.lib import stats
from bench.lib.arguments import SampleSize, base_parser
from bench.speculation.load import real, simulated
from bench.speculation.load.curves import LoadCurves
from bench.speculation.pair import cases

GAIN_BAR = 1.1
_MEASURE = {"real": real.measure, "simulated": simulated.measure}


def parser() -> ArgumentParser:
    options = base_parser(__doc__)
    cases.add_options(options, _MEASURE, per_kind=SampleSize(4, quick=1), max_tokens=SampleSize(40, quick=6))
    add = options.add_argument
    add(
        "--samples",
        type=cases.positive,
        default=SampleSize(5, quick=1),
        metavar="N",
        help="samples per setting and load on the real pair (default: %(default)s)",
    )
    add(
        "--streams",
        type=lambda text: [cases.positive(word) for word in text.split(",")],
        default=SampleSize([1, 2, 4, 8, 16, 32], quick=[1, 8]),
        metavar="A,B",
        help="loads on the real pair (default: %(default)s)",
    )
    add("--plots", type=Path, default=Path("out"), metavar="FOLDER", help="where to write plots (default: %(default)s)")
    return options


async def main(argv: list[str]) -> int:
    measured: list[LoadCurves] = []

    async def run_case(name: str, arguments: Namespace) -> bool:
        curves, checks = await _MEASURE[name](arguments)
        measured.append(curves)
        met = [curves.judge(), *checks]
        curves.plot(arguments.plots / f"load-{name}.png")
        if len(measured) == len(arguments.cases):
            gain = max(one.highest_gain for one in measured)
            met.append(stats.at_least("highest ratio to the best fixed K, in any case", gain, GAIN_BAR))
        return all(met)

    return await cases.run("load", parser(), {name: partial(run_case, name) for name in _MEASURE}, argv)


if __name__ == "__main__":
    sys.exit(asyncio.run(main(sys.argv[1:])))
