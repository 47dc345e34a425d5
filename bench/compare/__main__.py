"""Compares the speed of the working tree with the last release's, in at most 20 minutes.

A gain since the release would hide a new loss, and its size depends on the processor. A third version therefore runs
too: the reference, which is the commit that last stored this benchmark's report. Commit a new report to move it.

  goal   every time is at most 1.03 times the release's
  limit  every time is at most 1.05 times the reference's, or 1.1 for whole requests; this alone decides --check

The versions run side by side and take turns on short samples, so that a drift in the machine's speed cancels. A figure
is the median ratio of adjacent samples. Two processes of the same code can differ by a few percent, so a figure near
or beyond the limit is measured again in new processes, and two of three trials decide. The cases:

  kernels   matmuls, attention and sampling with the shapes of SmolLM3-3B, for decoding, verification and prefill
  router    the router's CPU time per token for each API, and the latency of a round, with a fake model
  requests  whole, uncached requests to the demo model

To see the alarm, apply a patch of bench/compare/planted to a scratch clone with `git apply`. Each costs 10 %.
"""

import sys
from argparse import ArgumentParser

from bench.compare import kernels, requests, router
from bench.compare.trials import Case, compare
from bench.compare.versions import REFERENCE, RELEASE, commit_id, default_commits
from bench.lib.arguments import base_parser
from bench.lib.checkout import THIS, release_checkout
from bench.lib.machine import ROOT
from bench.lib.progress import elapsed_minutes
from bench.lib.report import benchmark_run
from bench.speculation.pair.cases import exit_status

CASES = {
    "kernels": Case(kernels.start, duration_s=60, limit=1.05),
    "router": Case(router.start, duration_s=160, limit=1.05),
    "requests": Case(requests.start, duration_s=100, limit=1.1),
}


def parser() -> ArgumentParser:
    options = base_parser(__doc__)
    add = options.add_argument
    add("--against", type=commit_id, metavar="COMMIT", help="use as both release and reference; 0.6.0 or later")
    add("--cases", nargs="+", choices=CASES, default=list(CASES), help="cases to run (default: all)")
    return options


def main() -> int:
    with benchmark_run(parser()) as arguments:
        commits = dict.fromkeys((REFERENCE, RELEASE), arguments.against) if arguments.against else default_commits()
        print(", ".join(f"{version} {commit}" for version, commit in commits.items()))
        checkouts = {THIS: ROOT} | {version: release_checkout(commit) for version, commit in commits.items()}
        passed = {}
        for name in arguments.cases:
            print(f"\ncase {name}", flush=True)
            passed[name] = compare(CASES[name], checkouts, quick=arguments.quick)
        print(f"\nfinished in {elapsed_minutes():.1f} minutes")
        return exit_status(passed, check=arguments.check)


if __name__ == "__main__":
    sys.exit(main())
