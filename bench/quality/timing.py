"""Single-stream responses of every variant, interleaved so that machine drift affects all equally."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack

from bench.lib.arguments import NO_PREFIX_CACHING
from bench.lib.progress import track
from bench.lib.stats import alternating
from bench.quality.client import Reply
from bench.quality.variants import Variant, serving

_KV_TOKENS = 2048
_WARM_UP = "Count from one to twenty."
_WARM_UP_TOKENS = 8


async def time_variants(
    variants: Mapping[str, Variant], questions: Sequence[str], max_tokens: int
) -> dict[str, list[Reply]]:
    """Return each variant's replies. All clusters stay up, and one request runs at a time."""
    replies: dict[str, list[Reply]] = {name: [] for name in variants}
    async with AsyncExitStack() as stack:
        clients = {
            deployment: await stack.enter_async_context(serving(deployment.spec(_KV_TOKENS, NO_PREFIX_CACHING)))
            for deployment in dict.fromkeys(variant.deployment for variant in variants.values())
        }
        for variant in variants.values():
            await clients[variant.deployment].ask(_WARM_UP, _WARM_UP_TOKENS, variant.options)
        for turn, question in enumerate(track(questions, "timed prompts")):
            for name, variant in alternating(turn, variants.items()):
                replies[name].append(await clients[variant.deployment].ask(question, max_tokens, variant.options))
    return replies
