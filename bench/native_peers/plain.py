"""Compares plain decoding and prefill with llama.cpp, built for this processor.

llama.cpp is built on first use, unless the variable LLAMA_SERVER names a llama-server with llama-quantize beside it.
The converted models are kept in Paceline's cache.

Every engine gets the same prompt tokens, uncached, and the same threads, and decodes greedily. Paceline is timed over
HTTP, with default settings except that the continuation drafter is off; llama.cpp times itself. Engines take turns,
each after a warm-up. Rates are medians with their range. Ratios are geometric means, with a 95 % interval from five
pairs on. Our prefill time includes the longest stall after the first token, in which a draft model may be prefilling.
Each engine prefills the long document once, so those samples are minutes apart.

The cases 16bit, 8bit and 4bit run --model; at 8 and 4 bits, Paceline and llama.cpp load the same GGUF file. Their bars:

  plain decoding      at least 1.05 times as fast as llama.cpp; the case demo checks this on the demo model
  prefill             at least 1.5 times as fast as llama.cpp, on a short and a long document
  the long document   at least 0.65 of the short one's prefill rate, and 0.8 of its speculative gain
  idle verifier       at most 600 MB beyond its weights
  tokens              none differs between our plain decoding and our default settings

--report stores one file per case.
"""

import asyncio
from argparse import ArgumentParser, Namespace
from collections.abc import Sequence
from functools import partial

from paceline.common.types.workers import AUTO

from bench.lib.arguments import SampleSize, base_parser
from bench.native_peers.case import CASES, Case, CaseRun
from bench.native_peers.documents import NUM_QUESTIONS
from bench.speculation.pair import cases

FLAG = "--plain"


def multiple(text: str) -> float:
    if not float(text) > 0:
        raise ValueError(text)
    return float(text)


def parser() -> ArgumentParser:
    options = base_parser(__doc__)
    cases.add_options(options, CASES, per_kind=SampleSize(1, quick=1), max_tokens=SampleSize(32, quick=8))
    options.set_defaults(model="HuggingFaceTB/SmolLM3-3B", draft_model=AUTO)
    add = options.add_argument
    add(FLAG, action="store_true", required=True, help="select these cases")
    for name, size in (("short", SampleSize(512, quick=128)), ("long", SampleSize(8000, quick=600))):
        text = f"length of the {name} document (default: %(default)s)"
        add(f"--{name}-tokens", type=cases.positive, default=size, metavar="N", help=text)
    add(
        "--repeats",
        type=int,
        choices=range(1, NUM_QUESTIONS),
        default=SampleSize(3, quick=1),
        help="pairs of short prefills, and questions about each document (default: %(default)s)",
    )
    add(
        "--stop-after",
        type=multiple,
        default=1.6,
        metavar="X",
        help="stop a peer's long prefill once it is known to take X times as long as ours, and report a lower bound; "
        "inf lets it finish (default: %(default)s)",
    )
    add("--prepare", action="store_true", help="only build, convert and load the models")
    return options


async def _run_case(case: Case, arguments: Namespace) -> bool:
    return await CaseRun(case, arguments).run()


def main(argv: Sequence[str]) -> int:
    options = parser()
    arguments = cases.parse_options("native_peers", options, CASES, argv)
    if arguments.report and arguments.prepare:
        options.error("--report needs a comparison: omit --prepare")
    if arguments.short_tokens > arguments.long_tokens:
        options.error("--short-tokens must not exceed --long-tokens")
    runs = {name: partial(_run_case, case) for name, case in CASES.items()}
    return asyncio.run(cases.run("native_peers", options, runs, argv))
