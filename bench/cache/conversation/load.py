"""A long conversation among short requests, and the peak memory when every cache is full."""

import asyncio
import re
from pathlib import Path

import psutil
from paceline.engine.loader import resolver
from paceline.engine.loader.footprint import footprint
from paceline.local.cache import OWN
from paceline.local.memory import overhead_bytes
from paceline.local.spec import ClusterSpec

from bench.cache.conversation.client import Served, random_prompt, serving
from bench.lib import stats
from bench.lib.machine import ROOT

CONVERSATION_TOKENS = 12_000
SHORT_REQUESTS = 200
SHORT_TOKENS = 80
STREAMS = 64
STREAM_TOKENS = 700
MIN_CACHED = 0.9
# Smaller than the defaults, since memory that stayed unused would hide an error in the plan.
_KV_BYTES = 512 << 20
_SETTINGS = (
    f"verifier.engine.kv_max_bytes={_KV_BYTES}",
    f"verifier.cache.memory_bytes={128 << 20}",
    f"cache.redis_bytes={32 << 20}",
)


async def measure(kind: str, file: Path) -> list[bool]:
    size = footprint(resolver.resolve(str(file)), "bfloat16")
    spec = ClusterSpec(model=str(file), cache=OWN, settings=_SETTINGS)
    planned = overhead_bytes(spec, {"verifier": size}) + size.weights + _KV_BYTES
    async with serving(ROOT, file, _SETTINGS) as served:
        for process in served.cluster.processes():
            _reset_peak(process)  # start-up has peaks of its own, while the caches are empty
        cached = await _cached_share(served)
        prompts = [random_prompt(f"stream {index}", STREAM_TOKENS) for index in range(STREAMS)]
        await asyncio.gather(*(served.complete(prompt, 100) for prompt in prompts))
        verifier = _peak_bytes(served.cluster.service_processes()["verifier"])
        peak = sum(map(_peak_bytes, served.cluster.processes()))
    print(f"{kind} model, MiB: planned {planned >> 20}, peak {peak >> 20}, of which the verifier {verifier >> 20}")
    return [
        stats.at_least(f"{kind} model, share of the conversation that is still cached", cached, MIN_CACHED),
        stats.at_most(f"{kind} model, peak memory relative to the plan", peak / planned, 1),
    ]


async def _cached_share(served: Served) -> float:
    history = random_prompt("conversation", CONVERSATION_TOKENS)
    await served.complete(history, 100)
    for index in range(SHORT_REQUESTS):
        await served.complete(random_prompt(f"short {index}", SHORT_TOKENS), 8)
    cached_tokens = await served.complete(history + random_prompt("next turn", 100), 8)
    return cached_tokens / CONVERSATION_TOKENS


def _reset_peak(process: psutil.Process) -> None:
    Path(f"/proc/{process.pid}/clear_refs").write_text("5")


def _peak_bytes(process: psutil.Process) -> int:
    """The kernel's high-water mark, less the part of shared pages that counts for other processes."""
    (peak_kib,) = re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{process.pid}/status").read_text())
    memory = process.memory_full_info()
    return int(peak_kib) * 1024 - int(memory.rss - memory.pss)
