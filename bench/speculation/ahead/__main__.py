"""Measures drafting ahead against serial rounds, in which drafting and verification alternate.

One stream decodes each prompt with every setting in alternating order, through a router in this process. Rates exclude
the first token, and speedups are geometric means over prompts. The hit rate is the share of rounds that found drafts in
their tree. The cases and their bars:

  pinned     the real pair, with verifier and draft worker on one core each. Hit rate: at least 0.7 greedy and 0.6 at
             temperature 0.8. Speedup over the best serial setting: at least 1.1. The draft model's KV cache stays
             within its bound, and returns to its start after cancellations.
  shared     the real pair on shared cores, with default settings. Speedup over serial rounds: at least 0.98.
  simulated  real processes whose engines replay a recording of the pair, at 25 ms per target step and 3 ms per draft
             step, with 1 ms added to each round trip. Speedup over the best serial setting: at least 1.3, and at least
             1 over the best serial setting without the added delay.

No token may differ between the settings.
"""

import asyncio
import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Awaitable, Callable

from bench.lib.arguments import SampleSize, base_parser
from bench.speculation.ahead import real_pair, simulated
from bench.speculation.pair import cases

CASES: dict[str, Callable[[Namespace], Awaitable[bool]]] = {
    "pinned": real_pair.pinned,
    "shared": real_pair.shared,
    "simulated": simulated.measure,
}


def parser() -> ArgumentParser:
    options = base_parser(__doc__)
    cases.add_options(options, CASES, per_kind=SampleSize(4, quick=1), max_tokens=SampleSize(64, quick=16))
    return options


if __name__ == "__main__":
    sys.exit(asyncio.run(cases.run("ahead", parser(), CASES, sys.argv[1:])))
