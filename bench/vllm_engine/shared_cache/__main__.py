"""The shared cache on simulated H100s with a head. The servers are those of `vllm_pace`, and Redis is real.

first-token: the time to a first token from each tier, beside computing, a plain loop of reads, and LMCache.
fleet: agents' turns per second on two GPUs, beside two `vllm serve`.
losses: what such a fleet computes again after one GPU goes.
decoding: the throughput of 64 streams while blocks are copied, beside a cluster without tiers.

Each part's module has its method and its bars. See `timed_executor` and `timed_offloading` for the cost of a copy.
A full run needs about 21 GB of memory.
"""

import asyncio
import sys
import tempfile
from pathlib import Path

from bench.lib import stats, transcripts
from bench.lib.arguments import SampleSize, base_parser
from bench.lib.report import benchmark_run
from bench.vllm_engine.shared_cache import decoding, first_token, fleet, losses

PARTS = {"first-token": first_token, "fleet": fleet, "losses": losses, "decoding": decoding}


def main() -> int:
    options = base_parser(__doc__)
    add = options.add_argument
    transcripts.add_folder_argument(options)
    add("--parts", nargs="+", choices=PARTS, default=PARTS, help="what to measure (default: all)")
    add(
        "--tiers", nargs="+", choices=first_token.TIERS, default=first_token.TIERS, help="of first-token (default: all)"
    )
    for flag, default, meaning in (
        ("--kv-kib", SampleSize(144, quick=16), "per token in first-token; an even number"),
        ("--rounds", SampleSize(5, quick=3), "of first-token's four prompts"),
        ("--overflow", SampleSize(5, quick=2), "the fleet's conversations, in multiples of its KV caches"),
        ("--repeats", SampleSize(3, quick=1), "timings of the fleet"),
        ("--pairs", SampleSize(7, quick=stats.MIN_REPEATS), "timings of decoding"),
        ("--max-tokens", SampleSize(512, quick=32), "per stream in decoding"),
    ):
        add(flag, type=int, default=default, help=f"{meaning} (default: %(default)s)")
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting for Paceline; may be repeated")
    add("--vllm-arg", action="append", default=[], metavar="ARG", help="an argument for vLLM; may be repeated")
    with benchmark_run(options) as arguments, tempfile.TemporaryDirectory() as folder:
        if (
            arguments.rounds < 3
            or arguments.pairs < stats.MIN_REPEATS
            or min(arguments.repeats, arguments.overflow) < 1
        ):
            options.error(f"expected at least 3 rounds, {stats.MIN_REPEATS} pairs, 1 repeat and an overflow of 1")
        arguments.logs = Path(tempfile.mkdtemp(prefix="paceline-vllm-cache-"))
        print(f"logs are in {arguments.logs}", file=sys.stderr)
        met = [asyncio.run(PARTS[part].measure(arguments, Path(folder) / part)) for part in arguments.parts]
    return 0 if all(met) or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
