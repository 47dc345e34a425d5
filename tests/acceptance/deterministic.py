"""Checks that the output depends only on the target, the prompt, the sampling parameters and the seed.

The same prompts are decoded greedily under every combination of concurrency (1 or 16), K (0, or 8 with
n-gram drafts) and prefill (whole or chunked).

The bar: in deterministic mode, no token differs from the first setting's. Non-deterministic mode, whose matmuls take
any number of rows, also runs, to show how many of its tokens differ and how much faster it is.
"""

import asyncio
import sys
import time
from argparse import Namespace
from dataclasses import dataclass

from paceline.common.types.requests import SamplingRequest
from paceline.local.spec import ClusterSpec

from bench.lib import stats
from bench.lib.arguments import NO_PREFIX_CACHING, SampleSize, mixed, parser
from bench.lib.harness import OFF, Completion, cluster, complete_all, differing_tokens, fixed
from bench.lib.report import benchmark_run

LONG_TIMEOUTS = {"draft_deadline_ms": 10_000.0, "heartbeat_timeout_ms": 60_000.0}  # so that no draft is missed
PREFILLS = {1024: "whole prefill", 24: "prefill in chunks of 24"}  # by tokens per step; no prompt exceeds 1024
BATCH_SETTINGS = [(concurrency, k) for concurrency in (1, 16) for k in (0, 8)]


@dataclass(slots=True)
class Totals:
    """Sums over all settings of one mode."""

    num_tokens: int = 0
    num_differing: int = 0
    num_accepted: int = 0
    elapsed_s: float = 0.0

    def __str__(self) -> str:
        return f"{self.num_differing} of {self.num_tokens} tokens differ"


def cluster_spec(arguments: Namespace, step_tokens: int, *, deterministic: bool) -> ClusterSpec:
    settings = (
        f"verifier.step_tokens={step_tokens}",
        f"verifier.engine.deterministic={str(deterministic).lower()}",
        NO_PREFIX_CACHING,
    )
    return ClusterSpec(
        model=arguments.model,
        weights=arguments.weights,
        drafter_checkpoint="none",
        dtype="bfloat16",
        threads=arguments.threads,
        settings=settings,
    )


async def run_mode(arguments: Namespace, *, deterministic: bool) -> Totals:
    texts = mixed(arguments.prompts)
    sampling = SamplingRequest(temperature=0.0, max_tokens=arguments.tokens)
    mode = "deterministic" if deterministic else "non-deterministic"
    expected: list[Completion] = []
    totals = Totals()
    for step_tokens, prefill in PREFILLS.items():
        async with cluster(
            cluster_spec(arguments, step_tokens, deterministic=deterministic), **LONG_TIMEOUTS
        ) as router:
            for concurrency, k in BATCH_SETTINGS:
                label = f"{mode}, concurrency {concurrency}, K {k}, {prefill}"
                speculation = fixed("ngram", k) if k else OFF
                started = time.perf_counter()
                outputs = await complete_all(router, texts, sampling, speculation, concurrency=concurrency, label=label)
                elapsed_s = time.perf_counter() - started
                expected = expected or outputs
                num_differing = differing_tokens(outputs, expected)
                num_tokens = sum(len(output.tokens) for output in outputs)
                totals.num_tokens += num_tokens
                totals.num_differing += num_differing
                totals.num_accepted += sum(output.stats.accepted for output in outputs)
                totals.elapsed_s += elapsed_s
                throughput = num_tokens / elapsed_s
                print(f"{label}: {num_differing} of {num_tokens} tokens differ, {throughput:.0f} tokens/s", flush=True)
    return totals


def main() -> int:
    options = parser(__doc__)
    options.add_argument(
        "--prompts", type=int, default=SampleSize(50, quick=16), help="number of prompts (default: %(default)s)"
    )
    options.add_argument(
        "--tokens", type=int, default=SampleSize(128, quick=10), help="tokens per response (default: %(default)s)"
    )
    options.add_argument("--one-mode", action="store_true", help="skip non-deterministic mode, which halves the time")
    options.add_argument("--weights", choices=("int8", "w8a8", "int4"), help="quantise the target")
    with benchmark_run(options) as arguments:
        totals = asyncio.run(run_mode(arguments, deterministic=True))
        if not arguments.one_mode:
            other = asyncio.run(run_mode(arguments, deterministic=False))
            print(f"non-deterministic mode: {other}")
            print(f"deterministic mode takes {totals.elapsed_s / other.elapsed_s:.2f} times as long")
        num_settings = len(PREFILLS) * len(BATCH_SETTINGS)
        met = stats.bars(
            {
                f"deterministic mode is identical in {num_settings} settings: {totals}": totals.num_differing == 0,
                f"the comparison includes accepted draft tokens: {totals.num_accepted}": totals.num_accepted > 0,
            }
        )
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
