"""Checks that all kernel variants of the portable numerics class generate the same tokens.

Each variant that this machine can run gets its own cluster, by default the slow scalar one too. All generate from
the same prompts, half of them greedily and half with sampling. Every token depends on all the arithmetic before it, so
a difference in rounding is unlikely to stay hidden in a long response.

The bar: no token differs.
"""

import asyncio
import sys
import time
from argparse import Namespace

from paceline.common.types.requests import SamplingRequest
from paceline.engine.backends.cpu import native
from paceline.engine.backends.cpu.variants import PORTABLE
from paceline.local.spec import ClusterSpec

from bench.lib import stats
from bench.lib.arguments import SampleSize, mixed, parser
from bench.lib.harness import OFF, Completion, cluster, complete_all, differing_tokens
from bench.lib.machine import forced_kernels
from bench.lib.report import benchmark_run
from tests.acceptance.status_lines import status_lines

HEARTBEAT_TIMEOUT_MS = 600_000.0  # the scalar variant's steps are very slow
SETTINGS = ("verifier.engine.numerics=portable",)


async def generate_with(variant: str, arguments: Namespace) -> list[Completion]:
    """Generate all responses concurrently with one kernel variant."""
    texts = mixed(arguments.prompts)
    spec = ClusterSpec(
        model=arguments.model,
        weights=arguments.weights,
        drafter_checkpoint="none",
        dtype="bfloat16",
        threads=arguments.threads,
        settings=SETTINGS,
    )
    with forced_kernels(variant):
        async with cluster(spec, heartbeat_timeout_ms=HEARTBEAT_TIMEOUT_MS) as router:
            halves = (
                complete_all(
                    router,
                    texts[half::2],
                    SamplingRequest(temperature=temperature, seed=half, max_tokens=arguments.tokens, ignore_eos=True),
                    OFF,
                    concurrency=len(texts),
                    label=variant,
                )
                for half, temperature in enumerate((0.0, 1.0))
            )
            # The responses all finish in about the same step, so only their tokens can show progress.
            total = len(texts) * arguments.tokens
            with status_lines(lambda: f"{variant}: {router.snapshot().rounds.committed_tokens} of {total} tokens"):
                return [output for outputs in await asyncio.gather(*halves) for output in outputs]


def main() -> int:
    options = parser(__doc__)
    options.add_argument(
        "--prompts", type=int, default=SampleSize(20, quick=4), help="number of prompts (default: %(default)s)"
    )
    options.add_argument(
        "--tokens", type=int, default=SampleSize(128, quick=24), help="tokens per response (default: %(default)s)"
    )
    options.add_argument("--weights", choices=("int8", "w8a8", "int4"), help="quantise the target")
    available = [variant.name for variant in native.variants() if variant.numerics == PORTABLE]
    options.add_argument(
        "--variants", nargs="+", choices=available, default=available, help="at least two (default: all)"
    )
    with benchmark_run(options) as arguments:
        variants = [name for name in available if name in arguments.variants]
        expected: list[Completion] = []
        total_differing = 0
        for variant in variants:
            started = time.perf_counter()
            outputs = asyncio.run(generate_with(variant, arguments))
            elapsed_s = time.perf_counter() - started
            expected = expected or outputs
            num_differing = differing_tokens(outputs, expected)
            num_tokens = sum(len(output.tokens) for output in outputs)
            total_differing += num_differing
            print(f"{variant}: {num_tokens} tokens in {elapsed_s:.0f} s, {num_differing} differ from {variants[0]}")
        identical = len(variants) > 1 and bool(expected) and total_differing == 0
        met = stats.bars({f"no token differs between {', '.join(variants)}: {total_differing}": identical})
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
