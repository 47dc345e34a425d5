"""Measures how much of a GPU-like engine's rate reaches the clients.

All services are real processes with default settings, and the client uses gRPC. Times cover whole requests, from
sending the first to receiving the last token. Bars judge the median of the unstreamed samples; one more sample is
streamed. Compared settings take turns. The cases and their bars:

  plain     a fake engine with 8 ms steps, with speculation off and in auto mode on nearly random text. Share of the
            engine's rate at 1, 16 and 64 requests: at least 0.95, 0.9 and 0.8. Accepted draft tokens do not count.
            With --against, at least as fast as the baseline.
  faults    the same in auto mode, with 2 ms added to each round trip to a worker, or with the draft worker frozen just
            before the requests. At least 0.97 of the undisturbed share.
  replayed  engines that replay a recorded pair at 8 ms per target step and 1.5 ms per draft step, against the computed
            rate of drafting inside the engine at its best K. At least 1 at 1 request, and 0.85 at 16. With --against,
            at least 1.1 and 1.2 times the baseline, which is assumed to be release 0.3.0.
  overhead  the demo model's time per round in each service. A served step takes at most 1.25 times a standalone one,
            and with 16 requests a message carries at least 8 sessions.
"""

from __future__ import annotations

import asyncio
import gc
import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Sequence
from contextlib import ExitStack

from bench.lib import report
from bench.lib.arguments import SampleSize, base_parser, parse
from bench.lib.checkout import add_against_option, paceline_up
from bench.lib.machine import ROOT
from bench.serving.pace import fake, overhead, replayed
from bench.speculation.pair.cases import exit_status, positive

FAKE_CASES = {"plain": fake.plain, "faults": fake.faults}  # they share one cluster
OTHER_CASES = {"replayed": replayed.measure, "overhead": overhead.measure}
CASES = (*FAKE_CASES, *OTHER_CASES)
MOVED_TO_COMPARE = {"router": "router", "real": "requests"}


def parser() -> ArgumentParser:
    options = base_parser(__doc__)
    add_against_option(options)
    add = options.add_argument
    add("--cases", type=lambda text: text.split(","), metavar="A,B", help="cases to run (default: all)")
    add("--repeats", type=positive, default=SampleSize(3, quick=1), help="unstreamed samples (default: %(default)s)")
    add("--model", default="HuggingFaceTB/SmolLM2-360M-Instruct", help="target to replay (default: %(default)s)")
    add("--draft-model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="its draft model (default: %(default)s)")
    return options


def parse_options(argv: Sequence[str]) -> Namespace:
    options = parser()
    arguments = parse(options, "pace", argv)
    for case in arguments.cases or ():
        if case in MOVED_TO_COMPARE:
            options.error(f"case {case} is now `python -m bench compare --cases {MOVED_TO_COMPARE[case]}`")
        if case not in CASES:
            options.error(f"unknown case {case!r}; expected some of {', '.join(CASES)}")
    arguments.cases = [case for case in CASES if case in (arguments.cases or CASES)]
    return arguments


async def run(arguments: Namespace, header: str) -> dict[str, bool]:
    passed = {}
    with ExitStack() as stack:
        cluster = None
        for case in arguments.cases:
            print()
            with report.reporting(f"pace_{case}", arguments):
                print(f"{header}\n\ncase {case}", flush=True)
                if case in FAKE_CASES:
                    cluster = cluster or stack.enter_context(paceline_up(ROOT, fake.UP_OPTIONS))
                    passed[case] = await FAKE_CASES[case](cluster, arguments)
                else:
                    stack.close()  # even an idle cluster takes CPU time
                    passed[case] = await OTHER_CASES[case](arguments)
    return passed


def main(argv: Sequence[str]) -> int:
    arguments = parse_options(argv)
    gc.freeze()  # scanning the imported modules would stall the client
    passed = asyncio.run(run(arguments, report.header("pace", argv)))
    return exit_status(passed, check=arguments.check)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
