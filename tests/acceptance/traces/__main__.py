"""Reads traces of the default level in a real Jaeger. `make traces` installs Jaeger and runs this; it needs Chromium.

words   The demo model writes two answers of 2,000 tokens, and the verifier of the second is killed. A browser searches
        Jaeger for each response's id, and for words with the Find box.
        Bars: the page names each word's models as they were streamed; at most 60 spans; the chat page's link works.
causes  Requests to a fake model are slowed by a queue, a long prompt and a dead verifier.
        Bar: the cause is the longest bar on the trace's first screen.
long    A fake model writes 2,000 and 32,000 tokens, with and without text in the traces.
        Bars: the trace, the SDK and the audit log name the same models; exports and tags fit the default size limits.
load    Three clusters of a fake model take turns at 64 streams: traced, untraced, and traced to a dead collector.
        Bars: Jaeger has the whole trace of each of over 1,000 requests; both traced clusters keep 0.95 of the speed.

Each case has its own report. With --report, `words` and `causes` also replace the pictures in the guide.
"""

import asyncio
import shutil
import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Sequence
from pathlib import Path

from bench.lib import report
from bench.lib.arguments import base_parser, parse
from bench.speculation.pair.cases import exit_status
from tests.acceptance.traces import causes, load, long_answers, words
from tests.acceptance.traces.jaeger import running_jaeger
from tests.deploy.helm import find_tool

CASES = {"words": words.check, "causes": causes.check, "long": long_answers.check, "load": load.check}


def parser() -> ArgumentParser:
    options = base_parser(__doc__)
    add = options.add_argument
    add("--cases", type=lambda text: text.split(","), default=list(CASES), metavar="A,B", help="(default: all)")
    add("--jaeger", default=find_tool("jaeger-all-in-one"), metavar="PROGRAM", help="(default: in .tools or on PATH)")
    add("--screenshots", type=Path, metavar="FOLDER", help="save what the browser saw")
    return options


def parse_options(argv: Sequence[str]) -> Namespace:
    options = parser()
    arguments = parse(options, "traces", argv)
    if unknown := [case for case in arguments.cases if case not in CASES]:
        options.error(f"unknown cases {unknown}; expected some of {', '.join(CASES)}")
    if not (arguments.jaeger and shutil.which(arguments.jaeger)):
        options.error("--jaeger: expected Jaeger 1's all-in-one program; `make traces` installs it")
    return arguments


def main(argv: Sequence[str]) -> int:
    arguments = parse_options(argv)
    header = report.header("traces", argv)
    passed = {}
    for case in arguments.cases:
        print()
        with running_jaeger(arguments.jaeger) as jaeger, report.reporting(f"traces_{case}", arguments):
            print(f"{header}\n\ncase {case}\nJaeger 1 behind a relay from OTLP to Zipkin", flush=True)
            passed[case] = asyncio.run(CASES[case](jaeger, arguments))
    return exit_status(passed, check=arguments.check)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
