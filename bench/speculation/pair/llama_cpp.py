"""Compares default settings with llama.cpp's best setting, on the same prompt tokens and threads."""

from __future__ import annotations

import asyncio
import statistics
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from bench.lib import stats
from bench.lib.progress import track
from bench.lib.usage import usage
from bench.serving import llama
from bench.serving.llama import Drafting, LlamaCpp
from bench.speculation.pair import ceiling
from bench.speculation.pair.client import DEFAULT, PLAIN
from bench.speculation.pair.gguf_files import converted
from bench.speculation.pair.memory import peak_mb
from bench.speculation.pair.pairs import alternating, log_progress
from bench.speculation.pair.testbed import Testbed
from bench.speculation.pair.workload import WARM_UP, Prompt, with_background

BAR = 2.0
DRAFT_SETTINGS = ((3, 0.0), (7, 0.4), (7, 0.75))  # n-max and p-min; --quick tries only the first
_MAX_WAIT_RATIO = 0.1  # time spent waiting for a CPU, as a fraction of CPU time


async def compare_with_llama_cpp(bed: Testbed, *, quantisation: str) -> bool:
    """Screen llama.cpp's settings, then measure the best again, because the maximum of noisy rates is biased up."""
    name = f"median over llama.cpp's best {quantisation} setting"
    if not require_installed():
        return stats.at_least(name, None, BAR)
    log_progress("preparing GGUF files")
    target = await asyncio.to_thread(converted, bed.arguments.model, quantisation)
    draft = await asyncio.to_thread(converted, bed.arguments.draft_model, "Q8_0")
    prompts = bed.few_prompts if bed.arguments.quick else bed.one_per_kind
    ids = {prompt: (await bed.client.complete(prompt, PLAIN, 1)).prompt_tokens for prompt in prompts}
    best = await screen(bed, target, draft, [ids[prompt] for prompt in bed.few_prompts])
    ours: dict[Prompt, float] = {}
    theirs: dict[Prompt, float] = {}
    async with server(bed, target, best) as peer:
        for turn, prompt in enumerate(prompts):
            for side in alternating(turn, ("ours", "theirs")):
                if side == "ours":
                    ours[prompt] = (await bed.client.complete(prompt, DEFAULT, bed.max_tokens)).rate
                else:
                    theirs[prompt] = (await peer.complete(ids[prompt], bed.max_tokens)).rate
            log_progress(f"{prompt.kind}: Paceline {ours[prompt]:.1f}, llama.cpp {theirs[prompt]:.1f} tokens/s")
        print(f"paired, {len(ours)} prompts x {bed.max_tokens} tokens; llama.cpp is timed by itself, without HTTP")
        print(f"  Paceline: {stats.spread(list(ours.values()))} tokens/s")
        print(f"  llama.cpp, {label(best)}: {stats.spread(list(theirs.values()))} tokens/s")
        print(f"  llama.cpp's peak memory: {peak_mb(peer.pid):.0f} MB")
    await _compare_prefill(bed, target)
    speedups = {prompt: ours[prompt] / theirs[prompt] for prompt in ours}
    return await ceiling.judge(bed, name, speedups, BAR, baseline_rate=statistics.median(theirs.values()))


def require_installed() -> bool:
    if not llama.installed():
        print("llama.cpp is not installed: pip install -c constraints.txt -e '.[bench]'")
    return llama.installed()


async def screen(bed: Testbed, target: str, draft: str, prompts: list[list[int]]) -> Drafting | None:
    print(f"screening llama.cpp, {len(prompts)} prompts x {bed.short_tokens} tokens")
    settings = DRAFT_SETTINGS[:1] if bed.arguments.quick else DRAFT_SETTINGS
    rates = {}
    total_drafted = 0
    for drafting in (None, *(Drafting(draft, *setting) for setting in settings)):
        async with server(bed, target, drafting) as peer:
            outputs = [await peer.complete(prompt, bed.short_tokens) for prompt in track(prompts, label(drafting))]
        rates[drafting] = statistics.geometric_mean(output.rate for output in outputs)
        drafted = sum(output.drafted for output in outputs)
        accepted = sum(output.accepted for output in outputs)
        total_drafted += drafted
        print(f"  {label(drafting)}: {rates[drafting]:.3g} tokens/s, {accepted} of {drafted} accepted", flush=True)
    if not total_drafted:
        raise RuntimeError("llama.cpp did not draft in any setting")
    return max(rates, key=rates.__getitem__)


async def _compare_prefill(bed: Testbed, target: str) -> None:
    log_progress("prefill")
    ours = await bed.client.complete(with_background(WARM_UP, bed.arguments.long_words // 2), PLAIN, 1)
    async with server(bed, target, None) as peer:
        theirs = await peer.complete(ours.prompt_tokens, 1)
    num_tokens = len(ours.prompt_tokens)
    rates = f"Paceline {num_tokens / ours.ttft_s:.1f}, llama.cpp {num_tokens / theirs.prefill_s:.1f} tokens/s"
    print(f"prefill of one {num_tokens}-token prompt ({ours.cached_tokens} cached), no drafting: {rates}")


@asynccontextmanager
async def server(bed: Testbed, target: str, drafting: Drafting | None, slots: int = 1) -> AsyncIterator[LlamaCpp]:
    threads = bed.engine_config("verifier")["threads"]
    async with LlamaCpp(target, threads=threads, slots=slots, drafting=drafting) as peer:
        await peer.speed([[1]], 4)  # pages in the weights
        before = usage([peer.pid])
        yield peer
        spent = (usage([peer.pid]) - before).spent
    # Its threads spin at barriers, so a busy machine slows it many times more than it slows Paceline.
    if spent.waited_ms > _MAX_WAIT_RATIO * spent.cpu_ms:
        waited = f"waited {spent.waited_ms:.0f} ms for a CPU and ran {spent.cpu_ms:.0f} ms"
        print(f"  WARNING: llama.cpp ({label(drafting)}) {waited}; rerun on an idle machine")


def label(drafting: Drafting | None) -> str:
    return "plain" if drafting is None else f"Q8_0 draft, n-max {drafting.n_max}, p-min {drafting.p_min:g}"
