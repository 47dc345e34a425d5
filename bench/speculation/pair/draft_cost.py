"""The cost of a draft token against the time to read the draft model's weights."""

from __future__ import annotations

import asyncio
import math
import statistics
from functools import cache

from paceline.config.draft import DraftConfig
from paceline.drafters.selection import draft_weights
from paceline.engine.loader import resolver
from safetensors import safe_open

from bench.engine.roofline.probe import Probe, Stream
from bench.lib import stats
from bench.speculation.pair.testbed import Testbed

BAR = 1.3
K, ROUNDS, PROMPTS = 4, 6, 10
_READS, _IDLE_S = 9, 0.5


def weight_bytes(config: DraftConfig) -> int:
    """Bytes that one draft step reads: the layers' matrices and the output head, without quantisation scales."""
    engine = config.engine
    assert engine is not None
    full = 4 if engine.dtype == "float32" else 2
    formats = {"": (full, full), "int8": (1, 1), "w8a8": (1, 1), "int4": (0.5, 1)}
    layer_bytes, head_bytes = formats[draft_weights(config)]
    layers, head = _parameters(engine.model)
    return int(layers * layer_bytes + head * head_bytes)


@cache
def _parameters(model: str) -> tuple[int, int]:
    """Of the layers and of the output head, which has the embedding's shape whether tied or not."""
    sizes: dict[str, int] = {}
    for path in resolver.fetch(model).glob("*.safetensors"):
        with safe_open(path, "pt") as file:
            sizes |= {name: math.prod(file.get_slice(name).get_shape()) for name in file.keys()}  # noqa: SIM118
    return sum(size for name, size in sizes.items() if ".layers." in name), sizes["model.embed_tokens.weight"]


@cache
def _memory(size: int, threads: int) -> Stream:
    return Stream(Probe(threads), size)


async def read_seconds(bed: Testbed) -> float:
    """The time to read the draft's weights at the bandwidth that all the target's threads reach now."""
    await asyncio.sleep(_IDLE_S)  # a cancelled request's last step would lower the bandwidth
    size = weight_bytes(bed.draft_config)
    memory = _memory(size, bed.engine("verifier")["threads"])
    return size / statistics.median(memory.rate() for _ in range(_READS))


async def draft_token(bed: Testbed) -> bool:
    """The router's draft wait per drafted token, paired with a bandwidth measurement for each prompt."""
    prompts, size = bed.prompts[:PROMPTS], weight_bytes(bed.draft_config)
    waits, reads, late = [], [], 0
    for prompt in prompts:
        window = await bed.client.steady_rounds(prompt, K, ROUNDS)
        drafted, late = window["drafted_tokens"], late + window["missed_drafts"]
        waits.append(window["draft_wait_us"] / 1e6 / drafted if drafted else math.inf)
        reads.append(await read_seconds(bed))
    print(f"drafter model, K = {K}, {len(prompts)} prompts x {ROUNDS} rounds, {late} late drafts")
    print(f"draft wait per drafted token: {stats.millis(waits)} ms")
    print(f"reading {size / 1e6:.0f} MB at {size / statistics.median(reads) / 1e9:.1f} GB/s: {stats.millis(reads)} ms")
    ratios = [wait / read for wait, read in zip(waits, reads, strict=True)]
    return stats.at_most("draft token over the time to read the draft's weights", stats.median(ratios), BAR)
