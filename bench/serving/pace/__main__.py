"""Measures how much of a GPU-like engine's rate reaches the clients.

All services are real processes with default settings, metrics and tracing. Stand-in engines take 8 ms per target step
and 1.5 ms per draft step, and their CPU time is reported apart. Times cover whole requests, from sending the first to
receiving the last token. Compared settings take turns, and bars judge the median. To tune one load, use
`--cases replayed --streams 64 --apis HTTP`.

  replayed  chats of 640 recorded tokens, streamed over HTTP and through the SDK. At 1 and 16 streams, at least 1 and
            0.9 of the computed speed of drafting inside the engine at its best K.
  off       shorter chats over HTTP with the recorded drafts, and with drafts that are never right. At 1, 16, 64 and 256
            streams, the default settings reach at least 0.97 of the speed with speculation off.
  shared    four verifiers with 25 ms steps and 8 streams each share one draft worker with 3 ms steps. A stream has at
            least 0.9 of the speed that it has when one verifier has the draft worker to itself.
  serve     a fake pair under `paceline serve`. At least 1.7 and 1.4 tokens per step time at 16 and 64 HTTP streams.
  plain     unstreamed gRPC requests, with speculation off and in auto mode on nearly random text. Share of the
            engine's rate at 1, 16 and 64 requests: at least 0.95, 0.9 and 0.8. Accepted draft tokens do not count.
  faults    the same in auto mode, with 2 ms added to each round trip to a worker, or with the draft worker frozen just
            before the requests. At least 0.97 of the undisturbed share.
  overhead  the demo model's time per round in each service. A served step takes at most 1.25 times a standalone one,
            and with 16 requests a message carries at least 8 sessions.
"""

import asyncio
import gc
import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from bench.lib import report
from bench.lib.arguments import SampleSize, base_parser, parse
from bench.lib.checkout import paceline_up
from bench.lib.machine import ROOT
from bench.serving.pace import fake, off, overhead, replayed, serve, shared
from bench.serving.pace.clients import CHAT_APIS
from bench.serving.pace.clusters import metering_engines
from bench.speculation.pair.cases import exit_status, positive

FAKE_CASES = {"plain": fake.plain, "faults": fake.faults}  # they share one cluster
OTHER_CASES = {
    "replayed": replayed.measure,
    "off": off.measure,
    "shared": shared.measure,
    "serve": serve.measure,
    "overhead": overhead.measure,
}
CASES = (*FAKE_CASES, *OTHER_CASES)
MOVED_TO_COMPARE = {"router": "router", "real": "requests"}


def parser() -> ArgumentParser:
    options = base_parser(__doc__)
    add = options.add_argument
    add("--cases", type=lambda text: text.split(","), metavar="A,B", help="cases to run (default: all)")
    add("--repeats", type=positive, default=SampleSize(3, quick=1), help="samples per load (default: %(default)s)")
    add("--streams", type=positive, nargs="+", default=[1, 16, 64], help="concurrent requests (default: %(default)s)")
    add(
        "--off-streams",
        type=positive,
        nargs="+",
        default=[1, 16, 64, 256],
        help="those of the case `off` (default: %(default)s)",
    )
    add("--shared-streams", type=positive, default=8, help="those of each verifier in `shared` (default: %(default)s)")
    add("--drafts", choices=off.DRAFTS, nargs="+", default=list(off.DRAFTS), help="of the case `off` (default: both)")
    add("--apis", choices=CHAT_APIS, nargs="+", default=list(CHAT_APIS), help="of the case `replayed` (default: both)")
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
    """Each cluster stops after its cases, because even an idle one takes CPU time."""

    @contextmanager
    def reporting(case: str) -> Iterator[None]:
        print()
        with report.reporting(f"pace_{case}", arguments):
            print(f"{header}\n\ncase {case}", flush=True)
            yield

    passed = {}
    if cases := [case for case in arguments.cases if case in FAKE_CASES]:
        with paceline_up(ROOT, fake.UP_OPTIONS) as cluster:
            for case in cases:
                with reporting(case):
                    passed[case] = await FAKE_CASES[case](cluster, arguments)
    for case in arguments.cases:
        if case in OTHER_CASES:
            with reporting(case):
                passed[case] = await OTHER_CASES[case](arguments)
    return passed


def main(argv: Sequence[str]) -> int:
    arguments = parse_options(argv)
    gc.freeze()  # scanning the imported modules would stall the client
    with metering_engines():
        passed = asyncio.run(run(arguments, report.header("pace", argv)))
    return exit_status(passed, check=arguments.check)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
