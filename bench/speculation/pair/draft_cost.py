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
from bench.lib.progress import track
from bench.speculation.pair.testbed import Testbed

BAR = 1.3
K = 4
NUM_ROUNDS = 6  # per prompt
NUM_PROMPTS = 10
_NUM_READS = 9
_IDLE_S = 0.5


def weight_bytes(config: DraftConfig) -> int:
    """Return the bytes that a draft step reads: the layers' matrices and the LM head, without quantisation scales."""
    engine = config.engine
    assert engine is not None
    full = 4 if engine.dtype == "float32" else 2
    formats = {"": (full, full), "int8": (1, 1), "w8a8": (1, 1), "int4": (0.5, 1)}
    layer_bytes, head_bytes = formats[draft_weights(config)]
    layers, head = _count_parameters(engine.model)
    return int(layers * layer_bytes + head * head_bytes)


@cache
def _count_parameters(model: str) -> tuple[int, int]:
    """Count the parameters of the layers and of the LM head, which has the embedding's shape whether tied or not."""
    sizes: dict[str, int] = {}
    for path in resolver.fetch(model).glob("*.safetensors"):
        with safe_open(path, "pt") as file:
            sizes |= {name: math.prod(file.get_slice(name).get_shape()) for name in file.keys()}  # noqa: SIM118
    return sum(size for name, size in sizes.items() if ".layers." in name), sizes["model.embed_tokens.weight"]


@cache
def _read_probe(size: int, threads: int) -> Stream:
    return Stream(Probe(threads), size)


async def weight_read_s(bed: Testbed) -> float:
    """Measure the time to read the draft model's weights with all of the target's threads."""
    await asyncio.sleep(_IDLE_S)  # a cancelled request's last step would lower the bandwidth
    size = weight_bytes(bed.draft_config)
    probe = _read_probe(size, bed.engine_config("verifier")["threads"])
    return size / statistics.median(probe.rate() for _ in range(_NUM_READS))


async def measure_draft_cost(bed: Testbed) -> bool:
    """Measure the router's draft wait per drafted token, paired with a bandwidth measurement for each prompt."""
    prompts = bed.few_prompts if bed.arguments.quick else bed.prompts[:NUM_PROMPTS]
    size = weight_bytes(bed.draft_config)
    waits = []
    reads = []
    num_late = 0
    for prompt in track(prompts, "draft cost"):
        window = await bed.client.steady_rounds(prompt, K, NUM_ROUNDS)
        drafted = window["drafted_tokens"]
        num_late += window["missed_drafts"]
        waits.append(window["draft_wait_us"] / 1e6 / drafted if drafted else math.inf)
        reads.append(await weight_read_s(bed))
    print(f"drafter model, K = {K}, {len(prompts)} prompts x {NUM_ROUNDS} rounds, {num_late} late drafts")
    print(f"draft wait per drafted token: {stats.millis(waits)} ms")
    print(f"reading {size / 1e6:.0f} MB at {size / statistics.median(reads) / 1e9:.1f} GB/s: {stats.millis(reads)} ms")
    ratios = [wait / read for wait, read in zip(waits, reads, strict=True)]
    return stats.at_most("draft token relative to the time to read the draft's weights", stats.median(ratios), BAR)
