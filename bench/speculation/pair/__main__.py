"""What speculation gains on a real model pair: through HTTP, streamed, default settings, continuations off.

Rates are decode rates, without the first chunk, paired in alternating order. Figures are medians with their range in
parentheses or their 95 % interval in brackets. Beside a missed gain stands the ceiling that the measured verify cost
allows (bench/speculation/pair/ceiling.py); where that is below the bar, reaching 0.9 of it passes --check.
--report stores one file per case, so rerunning a case replaces only its own.
"""

from __future__ import annotations

import asyncio
import sys
import time
import traceback
from argparse import ArgumentParser, Namespace
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, nullcontext
from functools import partial
from pathlib import Path

from bench.lib import report, stats
from bench.lib.arguments import base_parser, parse
from bench.speculation.pair import workload
from bench.speculation.pair.assisted import beside_transformers
from bench.speculation.pair.draft_cost import draft_token
from bench.speculation.pair.gains import long_prompts, short_prompts
from bench.speculation.pair.grid import over_fixed
from bench.speculation.pair.llama_cpp import over_llama
from bench.speculation.pair.memory import cluster_peaks
from bench.speculation.pair.testbed import Testbed, started

# By the cluster that they share.
CASES: dict[str, dict[str, Callable[[Testbed], Awaitable[bool]]]] = {
    "bf16": {
        "greedy": partial(short_prompts, bar=2.2, kind_bar=1.3),
        "sampled": partial(short_prompts, bar=2.0, temperature=0.8),
        "long": long_prompts,
        "draft": draft_token,
        "llama_f16": partial(over_llama, quantisation="F16"),
        "transformers": beside_transformers,
        "streams1": partial(over_fixed, streams=1, ks=(2, 3, 5, 7), batches=5),
        "streams4": partial(over_fixed, streams=4, ks=(1, 2, 3, 5), batches=2),
        "streams16": partial(over_fixed, streams=16, ks=(1, 2, 3), batches=2),
    },
    "int8": {
        "int8": partial(short_prompts, bar=1.5, kind_bar=0.97),
        "llama_q8": partial(over_llama, quantisation="Q8_0"),
    },
    "demo": {"demo": partial(short_prompts, bar=1.3, kind_bar=0.97)},
}
NAMES = [name for cases in CASES.values() for name in cases]


async def run_cases(target: str, arguments: Namespace, header: str, results: Path) -> dict[str, bool]:
    """The selected cases of one cluster, which is restarted only after a crash."""
    passed: dict[str, bool] = {}
    bed: Testbed | None = None
    async with AsyncExitStack() as stack:
        for name in (name for name in CASES[target] if name in arguments.cases):
            began = time.monotonic()
            print()
            with report.tee_stdout(report.report_path(f"pair_{name}", results)) if arguments.report else nullcontext():
                print(f"{header}\n\ncase {name}, {target} target", flush=True)
                try:
                    if bed is None:
                        bed = await stack.enter_async_context(started(target, arguments))
                    print(f"{' + '.join(Path(each).name for each in bed.cluster.models)}; {bed.cluster.cpu_allocation}")
                    passed[name] = await CASES[target][name](bed)
                    print(f"peak memory since the cluster started, MB: {cluster_peaks(bed.cluster)}")
                except Exception as error:  # noqa: BLE001  # the other cases still run
                    traceback.print_exc()
                    passed[name] = stats.bars({f"the case completes: {type(error).__name__}": False})
                    await stack.aclose()  # its requests may still be running
                    bed = None
                minutes = (time.monotonic() - began) / 60
                print(f"case {name} {'passed' if passed[name] else 'FAILED'} in {minutes:.1f} minutes", flush=True)
    return passed


def positive(text: str) -> int:
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


def parser() -> ArgumentParser:
    options = base_parser(__doc__)
    add = options.add_argument
    add("--cases", type=lambda text: text.split(","), default=NAMES, metavar="A,B", help=f"of {', '.join(NAMES)}")
    add("--model", default="HuggingFaceTB/SmolLM2-1.7B-Instruct", help="default: %(default)s")
    add("--draft-model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="default: %(default)s")
    add("--prompts", type=Path, default=workload.HELD_OUT, metavar="FOLDER", help="default: the held-out set")
    add("--per-kind", type=positive, default=4, metavar="N", help="prompts of each kind (default: %(default)s)")
    add("--max-tokens", type=positive, default=64, metavar="N", help="per answer (default: %(default)s)")
    add("--long-words", type=positive, default=800, metavar="N", help="of the long prompt (default and most: 800)")
    add("--batches", type=positive, metavar="N", help="of the fixed-K grids; 5 give an interval (default: 5, 2, 2)")
    add("--no-ceiling", action="store_true", help="skip the verify cost curve and the ceilings")
    add("--set", action="append", default=[], metavar="SERVICE.KEY=VALUE", help="a setting of every cluster")
    return options


def main(argv: Sequence[str], results: Path = report.RESULTS) -> int:
    options = parser()
    arguments = parse(options, "pair", argv)
    if unknown := [name for name in arguments.cases if name not in NAMES]:
        options.error(f"unknown cases {unknown}; expected some of {', '.join(NAMES)}")
    try:
        workload.load(arguments.prompts, arguments.per_kind)
    except ValueError as error:
        options.error(str(error))
    header = report.header("pair", argv)
    passed: dict[str, bool] = {}
    for target in CASES:
        passed |= asyncio.run(run_cases(target, arguments, header, results))
    failed = [name for name, met in passed.items() if not met]
    print(f"\n{len(passed) - len(failed)} of {len(passed)} cases passed; failed: {', '.join(failed) or 'none'}")
    return 1 if failed and arguments.check else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
