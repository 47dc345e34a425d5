"""Selects a peer's settings. They are then measured on other prompts, since the best of noisy rates is biased up."""

from __future__ import annotations

import statistics
import traceback
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from bench.lib.progress import log_elapsed
from bench.native_peers.ours import WARM_UP_TOKENS
from bench.native_peers.peer import Engine, Peer, Setting

_PREFILL_MARGIN = 1.1  # short prompts say little about long ones, so only a clear gain replaces the default
_WARM_UP_PROMPT_TOKENS = 8


@dataclass(frozen=True, slots=True)
class Selection:
    plain: Setting
    best: Setting
    prefill: Setting


@contextmanager
def continuing(name: str, failures: list[str]) -> Iterator[None]:
    """Report and record an error in the block, so that the other measurements still run."""
    try:
        yield
    except Exception as error:  # noqa: BLE001
        traceback.print_exc()
        reason = str(error).partition("\n")[0]
        print(f"FAILED: {name}: {type(error).__name__}: {reason}", flush=True)
        failures.append(name)


async def warm_up(engine: Engine, prompt: Sequence[int]) -> None:
    """Page the weights in, which a virtual machine may reclaim while another engine runs."""
    await engine.complete(prompt[:_WARM_UP_PROMPT_TOKENS], WARM_UP_TOKENS)


async def screen(
    peer: Peer, prompts: Sequence[Sequence[int]], max_tokens: int, failures: list[str], *, speculation: bool
) -> Selection:
    decode: dict[Setting, float] = {}
    prefill: dict[Setting, float] = {}

    async def fastest_so_far(settings: Sequence[Setting]) -> Setting:
        for setting in settings:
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
        return max(decode, key=decode.__getitem__)

    print(f"  screening, {len(prompts)} other prompts x {max_tokens} tokens")
    plain = await fastest_so_far(peer.plain)
    for_prefill = max(prefill, key=lambda item: prefill[item] * (_PREFILL_MARGIN if item is peer.plain[0] else 1))
    return Selection(plain, await fastest_so_far(peer.speculative(plain) if speculation else ()), for_prefill)
