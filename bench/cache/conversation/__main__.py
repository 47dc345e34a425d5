"""Memory and cache hits in long conversations, on models with sliding-window or recurrent layers.

The windowed model is Gemma 3 270M. The recurrent one has random weights, and an eighth of Qwen3.5-4B's states and KV
cache. Prompts are random tokens. --report stores one file per case.

memory: 32,000 tokens are written to the real KV store of published models' shapes, without running the models.
    Bar: its resident memory is at most 1.25 times what the layers read.
load: a conversation of 12,000 tokens continues after 200 short requests. Then 64 requests at once fill every cache.
    Bars: 90 % of the conversation is still cached, and the peak memory of all processes is within the plan.
"""

import asyncio
import sys

from bench.cache.conversation import kv_memory, load
from bench.engine.families.random_files import random_file
from bench.engine.families.shapes import NARROW_HYBRID
from bench.lib.arguments import base_parser, parse
from bench.lib.real_models import gemma_3_270m
from bench.lib.report import header, reporting

CASES = ("memory", "load")


async def _measure(case: str) -> list[bool]:
    if case == "memory":
        return kv_memory.measure()
    met = []
    for kind, file in {"windowed": gemma_3_270m(), "recurrent": random_file(NARROW_HYBRID)}.items():
        met += await load.measure(kind, file)
    return met


def main() -> int:
    options = base_parser(__doc__)
    options.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES), help="(default: all)")
    arguments = parse(options, "conversation", sys.argv[1:])
    met = []
    for case in arguments.cases:
        with reporting(f"conversation_{case}", arguments):
            print(header("conversation", sys.argv[1:]))
            met += asyncio.run(_measure(case))
    return 0 if all(met) or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
