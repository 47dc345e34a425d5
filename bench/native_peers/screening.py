"""Selects a peer's settings. They are then measured on other prompts, since the best of noisy rates is biased up."""

import statistics
from collections.abc import Sequence
from dataclasses import dataclass

from bench.lib.failures import continuing
from bench.lib.progress import log_elapsed
from bench.native_peers.ours import WARM_UP_TOKENS
from bench.native_peers.peer import Engine, Peer, Setting

_PREFILL_MARGIN = 1.1  # short prompts say little about long ones, so only a clear gain replaces the default
_WARM_UP_PROMPT_TOKENS = 8


@dataclass(frozen=True, slots=True)
class Selection:
    plain: Setting
    prefill: Setting


async def warm_up(engine: Engine, prompt: Sequence[int]) -> None:
    """Page the weights in, which a virtual machine may reclaim while another engine runs."""
    await engine.complete(prompt[:_WARM_UP_PROMPT_TOKENS], WARM_UP_TOKENS)


async def screen(peer: Peer, prompts: Sequence[Sequence[int]], max_tokens: int, failures: list[str]) -> Selection:
    decode: dict[Setting, float] = {}
    prefill: dict[Setting, float] = {}
    print(f"  screening, {len(prompts)} other prompts x {max_tokens} tokens")
    for setting in peer.plain:
        log_elapsed(f"screening {setting.name}")
        with continuing(setting.name, failures):
            async with setting.start() as engine:
                await warm_up(engine, prompts[0])
                outputs = [await engine.complete(prompt, max_tokens) for prompt in prompts]
            decode[setting] = statistics.geometric_mean(output.rate for output in outputs)
            prefill[setting] = sum(map(len, prompts)) / sum(output.prefill_s for output in outputs)
            print(f"    {setting.name}: {decode[setting]:.3g} tokens/s, prefill {prefill[setting]:.3g}", flush=True)
    if not decode:
        raise RuntimeError("no plain setting ran")
    for_prefill = max(prefill, key=lambda item: prefill[item] * (_PREFILL_MARGIN if item is peer.plain[0] else 1))
    return Selection(max(decode, key=decode.__getitem__), for_prefill)
