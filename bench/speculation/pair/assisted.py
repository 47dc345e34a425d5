"""Compares default settings with transformers' plain and assisted generation. This case has no bar."""

import asyncio
import multiprocessing
import os
import time
from concurrent.futures import ProcessPoolExecutor
from functools import cache, partial
from typing import Any

import torch
import transformers
from paceline.engine.loader import resolver

from bench.lib import machine, stats
from bench.lib.stats import alternating
from bench.speculation.pair.client import DEFAULT, PLAIN, Response
from bench.speculation.pair.memory import peak_mb
from bench.speculation.pair.pairs import log_progress
from bench.speculation.pair.testbed import Testbed


async def compare_with_transformers(bed: Testbed) -> bool:
    """transformers runs in its own process, which keeps its memory and thread pool out of later cases.

    The target may be too large to load twice, so Paceline runs first and is then stopped.
    """
    if (draft := bed.draft_config.loaded_engine) is None:
        return stats.bars({"the cluster has a draft model": False})
    # Without bfloat16 dot products, torch's bfloat16 is slow on the several rows of a verify step.
    dtype = "bfloat16" if machine.has_bf16_dots() else "float32"
    threads = bed.engine_config("verifier")["threads"]
    generate = partial(_generate, model=bed.arguments.model, dtype=dtype, threads=threads)
    drafts = {"transformers plain": None, "transformers assisted": draft.model}
    rates: dict[str, list[float]] = {side: [] for side in (*drafts, "Paceline")}
    inputs = [(await bed.client.complete(prompt, PLAIN, 1)).prompt_tokens for prompt in bed.few_prompts]
    for prompt in bed.few_prompts:
        rates["Paceline"].append((await bed.client.complete(prompt, DEFAULT, bed.short_tokens)).rate)
    await bed.cluster.stop()
    print("Paceline ran first, and was stopped to free its memory")
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        log_progress("loading transformers")
        await asyncio.wrap_future(pool.submit(generate, draft.model, inputs[0], 3))
        for turn, (prompt, ids) in enumerate(zip(bed.few_prompts, inputs, strict=True)):
            for side in alternating(turn, drafts):
                response = await asyncio.wrap_future(pool.submit(generate, drafts[side], ids, bed.short_tokens))
                rates[side].append(response.rate)
                log_progress(f"{prompt.kind}: {side} {response.rate:.1f} tokens/s")
        peak = peak_mb(pool.submit(os.getpid).result())
    print(f"{len(bed.few_prompts)} prompts x {bed.short_tokens} tokens")
    print(f"transformers {transformers.__version__} in {dtype}, peak memory {peak:.0f} MB")
    print(f"Paceline: {stats.spread(rates['Paceline'])} tokens/s")
    for side in drafts:
        ratios = [ours / theirs for ours, theirs in zip(rates["Paceline"], rates[side], strict=True)]
        print(f"{side}: {stats.spread(rates[side])} tokens/s; Paceline's relative speed {stats.spread(ratios)}")
    return True


class _Streamer:
    """Records the arrival time of each token. transformers streams the prompt's tokens first."""

    def __init__(self) -> None:
        self.arrivals: list[float] = []

    def put(self, tokens: torch.Tensor) -> None:
        self.arrivals += [time.perf_counter()] * tokens.numel()

    def end(self) -> None:
        pass


@cache
def _load(name: str, dtype: str) -> Any:
    return transformers.AutoModelForCausalLM.from_pretrained(resolver.fetch(name), dtype=getattr(torch, dtype))


@cache
def _assistant_options(model: str, draft: str, dtype: str) -> dict[str, Any]:
    """transformers needs both tokenizers if the vocabularies differ in size, and refuses them otherwise."""
    options = {"assistant_model": _load(draft, dtype)}
    if _load(model, dtype).config.vocab_size != _load(draft, dtype).config.vocab_size:
        for option, name in (("tokenizer", model), ("assistant_tokenizer", draft)):
            options[option] = transformers.AutoTokenizer.from_pretrained(resolver.fetch(name))
    return options


def _generate(draft: str | None, prompt: list[int], tokens: int, *, model: str, dtype: str, threads: int) -> Response:
    torch.set_num_threads(threads)
    ids = torch.tensor([prompt])
    streamer = _Streamer()
    sent_at = time.perf_counter()
    _load(model, dtype).generate(
        ids,
        attention_mask=torch.ones_like(ids),
        max_new_tokens=tokens,
        do_sample=False,
        streamer=streamer,
        **(_assistant_options(model, draft, dtype) if draft else {}),
    )
    return Response(sent_at, streamer.arrivals[len(prompt) :])
