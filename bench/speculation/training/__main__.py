"""Checks that drafter training improves acceptance, resumes exactly after a kill, and tolerates corrupt data.

One recipe is trained twice on a newly captured target cache, or on those given with --cache. One run is uninterrupted,
and the other is killed with SIGKILL half-way and resumed. Only runs with a fixed number of steps are reproducible, so a
short calibration run converts --minutes to steps. The bars:

- Both runs log the same loss at every step.
- Training raises the accepted length τ on held-out samples: the 95 % interval of the per-sample ratio is above 1.
- After one byte is flipped in a copy of the cache, `paceline dataset verify` reports exactly that sample, and reading
  and training continue without it.

The trainer holds out one sample in 40, which leaves too few of the small cache that --quick captures. With --quick, a
third of that cache is therefore set aside for evaluation.

--from-scratch instead times all of `paceline train --quick`, and then serves its drafter alone. The goals are 25
minutes, and a greedy τ of 1.5 on every prompt set. With this benchmark's own --quick, it trains on 40 prompts for 100
steps, and the goals are 3 minutes and a τ of 1.05 over all sets.
"""

from __future__ import annotations

import sys
import tempfile
from argparse import ArgumentParser
from pathlib import Path

import torch

from bench.lib.arguments import SampleSize, parser
from bench.lib.report import benchmark_run
from bench.speculation.training import checks, from_scratch


def build_parser() -> ArgumentParser:
    options = parser(__doc__)
    add = options.add_argument
    add("--cache", type=Path, action="append", default=[], help="train on this cache instead of capturing; repeatable")
    for flag, default, text in (
        ("--prompts", SampleSize(150, quick=9), "prompts to capture per domain"),
        ("--tokens", SampleSize(72, quick=32), "output tokens per captured prompt"),
        ("--draft-vocab", SampleSize(8192, quick=1024), "size of the draft vocabulary"),
    ):
        add(flag, type=int, default=default, metavar="N", help=f"{text} (default: %(default)s)")
    add("--minutes", type=float, default=5.0, help="approximate training time per run (default: 5)")
    add(
        "--steps",
        type=int,
        default=SampleSize(None, quick=80),
        metavar="N",
        help="training steps per run, overriding --minutes (default: none, or 80 with --quick)",
    )
    add("--from-scratch", action="store_true", help="time `paceline train --quick`, and serve its drafter")
    add("--out", type=Path, metavar="FOLDER", help="with --from-scratch, keep the drafter here, or reuse it")
    return options


def main() -> int:
    with (
        benchmark_run(build_parser()) as arguments,
        tempfile.TemporaryDirectory(prefix="paceline-training-") as scratch,
    ):
        torch.set_num_threads(arguments.threads)
        measure = from_scratch.measure if arguments.from_scratch else checks.measure
        met = measure(arguments, Path(scratch))
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
