"""Measures the speedup of short answers when the draft model is a small sibling of the target.

Requests are streamed over HTTP with default settings, except that the continuation drafter is off. Rates are decode
rates, which exclude the first chunk, and are measured in pairs of alternating order. Figures are medians with their
range in parentheses or their 95 % interval in brackets. The cases and their bars:

  greedy        speedup over plain decoding: at least 2.2, and 1.3 on each kind of prompt
  sampled       the same at temperature 0.8: at least 2
  long          after a long prompt: at least 0.85 of the short-prompt speedup, and at most 1.1 times the plain TTFT
  draft         time per draft token: at most 1.3 times the time to read the draft model's weights
  transformers  speedup over transformers' plain and assisted generation: no bar
  streamsN      throughput of auto with 1, 4 or 16 streams: at least 0.95 of the best fixed K's
  int8          speedup with an int8 target: at least 1.5, and 0.97 on each kind
  demo          speedup of the demo target with the shipped drafter: at least 1.3, and 0.97 on each kind

Wherever a case compares with plain decoding, no token may differ. A missed speedup is printed with the ceiling that the
measured verify cost allows (bench/speculation/pair/ceiling.py). If the ceiling is below the bar, reaching 0.9 of it
passes --check. --report stores one file per case, so rerunning a case replaces only that file.

--quick also tries fewer values of K, and gives the slowest cases one prompt. Its outputs are too short for reliable
speed figures.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from bench.lib.arguments import SampleSize, base_parser
from bench.speculation.pair.assisted import compare_with_transformers
from bench.speculation.pair.cases import add_options, parse_options, positive
from bench.speculation.pair.draft_cost import measure_draft_cost
from bench.speculation.pair.grid import compare_with_fixed_k
from bench.speculation.pair.runner import Scenario
from bench.speculation.pair.speedups import long_prompts, short_prompts
from bench.speculation.pair.testbed import Testbed, start_testbed

FLAG = "--sibling"
# Cases are grouped by the cluster that they share.
CASES: dict[str, dict[str, Callable[[Testbed], Awaitable[bool]]]] = {
    "bf16": {
        "greedy": partial(short_prompts, bar=2.2, kind_bar=1.3),
        "sampled": partial(short_prompts, bar=2.0, temperature=0.8),
        "long": long_prompts,
        "draft": measure_draft_cost,
        "transformers": compare_with_transformers,
        "streams1": partial(compare_with_fixed_k, num_streams=1, ks=(2, 3, 5, 7), quick_k=5, num_batches=5),
        "streams4": partial(compare_with_fixed_k, num_streams=4, ks=(1, 2, 3, 5), quick_k=3, num_batches=2),
        "streams16": partial(compare_with_fixed_k, num_streams=16, ks=(1, 2, 3), quick_k=1, num_batches=2),
    },
    "int8": {
        "int8": partial(short_prompts, bar=1.5, kind_bar=0.97),
    },
    "demo": {"demo": partial(short_prompts, bar=1.3, kind_bar=0.97)},
}
SCENARIO = Scenario("pair", start_testbed, CASES)


def parse_command(argv: Sequence[str]) -> Namespace:
    options = base_parser(__doc__)
    add_options(options, SCENARIO.names, per_kind=SampleSize(4, quick=1), max_tokens=SampleSize(64, quick=8))
    add = options.add_argument
    add(FLAG, action="store_true", required=True, help="select these cases")
    add(
        "--long-words",
        type=positive,
        default=SampleSize(800, quick=80),
        metavar="N",
        help="words of background in a long prompt (default: %(default)s)",
    )
    add(
        "--batches",
        type=positive,
        default=SampleSize(None, quick=1),
        metavar="N",
        help="batches per streams case; 5 give an interval (default: 5, 2 and 2, or 1 with --quick)",
    )
    add("--no-ceiling", action="store_true", help="skip the verify cost curve and the ceilings")
    return parse_options("pair", options, SCENARIO.names, argv)
