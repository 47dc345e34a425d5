"""Measures default settings against plain decoding, by number of streams. The traffic mixes all kinds of prompt.

The case `requests` sends bursts of whole requests with uncached prompts, over HTTP, to a cluster as `paceline up`
starts it. Each burst runs with both settings, in alternating order. Each model has its own report. Times are corrected
for the machine's drift, and --controls tests that correction.

Bars: default settings reach at least 0.98 of plain decoding at every load, and no token differs.
"""

import asyncio
import sys
from argparse import ArgumentParser

from bench.lib import report
from bench.lib.arguments import SampleSize, base_parser
from bench.speculation.load import whole_requests
from bench.speculation.pair import cases
from bench.speculation.pair.testbed import QUANTISED

_CASES = ("requests",)  # the stored reports' commands name it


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
        help="loads (default: %(default)s)",
    )
    add("--weights", choices=QUANTISED, help="quantise the target's weights")
    add(
        "--background",
        type=cases.positive,
        default=SampleSize(80, quick=10),
        metavar="WORDS",
        help="unrelated text before each prompt (default: %(default)s)",
    )
    add(
        "--controls",
        type=cases.positive,
        default=0,
        metavar="N",
        help="bursts that test the drift correction; use a multiple of 6",
    )
    return options


async def main(argv: list[str]) -> int:
    arguments = cases.parse_options("load", parser(), _CASES, argv)
    with report.reporting(whole_requests.report_name(arguments), arguments):
        print(f"{report.header('load', argv)}\n\ncase requests", flush=True)
        passed = await whole_requests.measure(arguments)
    return cases.exit_status({"requests": passed}, check=arguments.check)


if __name__ == "__main__":
    sys.exit(asyncio.run(main(sys.argv[1:])))
