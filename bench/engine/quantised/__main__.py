"""Measures quantised models of a real target, beside llama.cpp on the same GGUF files.

The files are made by llama.cpp, which is built on first use, as in `native_peers`. Requests are streamed over
HTTP to a cluster with default settings, in pairs of alternating order. Ratios are geometric means. The cases and bars:

  quality       mean KL divergence from bfloat16 on over 4,000 tokens of mixed text: at most 0.01 with 8 bits, and for
                int4 at most that of llama.cpp's Q4_0
  q8_0, q4_0,   throughput of 16 streams: at least 2 times llama.cpp's on the same file. `native_peers --plain` compares
  q4_k_m        single streams and prefill
  self          speedup of `--draft-model self` on the bfloat16 target: at least 1.4

Wherever a case compares with plain decoding, no token may differ. --report stores one file per case.
"""

import asyncio
import sys
from argparse import Namespace
from collections.abc import Awaitable, Callable
from functools import partial

from bench.engine.quantised import quality, speed
from bench.lib.arguments import SampleSize, base_parser
from bench.speculation.pair import cases

CASES: dict[str, Callable[[Namespace], Awaitable[bool]]] = {
    "quality": quality.measure,
    **{name.lower(): partial(speed.compare_with_llama_cpp, quantisation=name) for name in quality.GGUF_TYPES},
    "self": speed.self_drafting,
}


def main(argv: list[str]) -> int:
    options = base_parser(__doc__)
    cases.add_options(options, CASES, per_kind=SampleSize(2, quick=1), max_tokens=SampleSize(64, quick=8))
    return asyncio.run(cases.run("quantised", options, CASES, argv))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
