"""Checks that `paceline up --learn` adapts the demo model's shipped drafter to new traffic, without an operator.

shift: after 100 requests like those that the drafter was trained on, traffic becomes four C# questions every 8 seconds.
    Those are model-written, one by one. Figures come from prompts that are never recorded, and share no six
    consecutive words with a served one. A tenant that did not opt in keeps the static drafter, and is the baseline.
    Accepted length is the drafter's alone at K = 5. Speed is that of whole uncached requests, one at a time, with
    default settings except that continuations are off.
faults: a worse and a corrupt version are slipped past the evaluation. The learner is killed at each stage, and its disk
    is filled, which needs the right to mount a tmpfs.
"""

import asyncio
import sys

from bench.lib.arguments import SampleSize, base_parser, parse
from bench.lib.report import header, reporting
from bench.speculation.learn import faults, shift

CASES = {"faults": faults.run, "shift": shift.run}


def main() -> int:
    options = base_parser(__doc__)
    options.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES), help="(default: both)")
    options.add_argument(
        "--minutes",
        type=int,
        choices=range(1, 46),
        metavar="N",
        default=SampleSize(45, quick=1),
        help="of shifted traffic (default: %(default)s)",
    )
    arguments = parse(options, "learn", sys.argv[1:])
    met = []
    for name in arguments.cases:
        with reporting(f"learn_{name}", arguments):
            print(header("learn", sys.argv[1:]), flush=True)
            met.append(asyncio.run(CASES[name](arguments)))
    return 0 if all(met) or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
