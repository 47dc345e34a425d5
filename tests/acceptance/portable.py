"""Do the variants of the kernels that share the portable numerics class write the same tokens?

The same prompts, greedy and sampled in turn, each variant this machine can run in a cluster of its own: one that
multiplies a number at a time is always among them. A token that differed would come of every number before it, so one
bit is hard to miss.
"""

from __future__ import annotations

import asyncio
import sys
import time
from argparse import Namespace

from paceline.engine.backends.cpu import native
from paceline.engine.backends.cpu.variants import PORTABLE
from paceline.local.spec import ClusterSpec
from paceline.types.requests import SamplingRequest

from bench.lib.arguments import mixed, parser
from bench.lib.harness import OFF, Completion, cluster, complete_all, differing_tokens
from bench.lib.machine import forced_kernels
from bench.lib.report import benchmark_run

PATIENT = {"heartbeat_timeout_ms": 600_000.0}
SETTINGS = ("verifier.engine.numerics=portable",)


async def written(arguments: Namespace, variant: str) -> list[Completion]:
    """All answers of one variant: half of them greedy, all under way at once."""
    texts = mixed(arguments.prompts)
    spec = ClusterSpec(
        model=arguments.model, drafter_checkpoint="none", dtype="bfloat16", threads=arguments.threads, settings=SETTINGS
    )
    with forced_kernels(variant):
        async with cluster(spec, **PATIENT) as router:
            parts = (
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
            return [answer for part in await asyncio.gather(*parts) for answer in part]


def main() -> int:
    options = parser(__doc__)
    options.add_argument("--prompts", type=int, default=20, help="prompts (default: %(default)s)")
    options.add_argument("--tokens", type=int, default=128, help="tokens per answer (default: %(default)s)")
    with benchmark_run(options) as arguments:
        names = [variant.name for variant in native.variants() if variant.numerics == PORTABLE]
        expected: list[Completion] = []
        differing = 0
        for name in names:
            started = time.perf_counter()
            got = asyncio.run(written(arguments, name))
            expected = expected or got
            count, total = differing_tokens(got, expected), sum(len(answer.tokens) for answer in got)
            differing += count
            print(f"{name}: {total} tokens in {time.perf_counter() - started:.0f} s, {count} differ from {names[0]}'s")
        met = len(names) > 1 and bool(expected) and not differing
        print(f"bar: no token differs between {', '.join(names)}: {differing} {'met' if met else 'MISSED'}")
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
