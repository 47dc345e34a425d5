"""Checks that a prompt which one verifier computed is loaded by the one that replaces it."""

import asyncio
import random
import signal
from collections.abc import Sequence

from paceline.local.cluster import LocalCluster
from paceline_client import AsyncClient, Generation

from bench.lib import stats
from bench.vllm_engine import servers

VERIFIER = "verifier-0"
MAX_TOKENS = 16
MIN_LOADED = 0.5  # a hybrid model's block may be a quarter of the prompt


async def check_restart(name: str, cluster: LocalCluster, client: AsyncClient, tolerance: float) -> bool:
    """The verifier drains, and the supervisor starts another."""
    (model,) = await client.models()
    prompt = random.SystemRandom().choices(range(100, 200), k=model.context_length - 2 * MAX_TOKENS)  # never cached
    computed = await _generate(client, prompt)
    await cluster.kill(VERIFIER, signal.SIGTERM)
    async with asyncio.timeout(servers.TIMEOUT_S):
        for is_serving in (False, True):
            while any(model.verifiers for model in await client.models()) != is_serving:  # noqa: ASYNC110
                await asyncio.sleep(servers.POLL_S)
    loaded = await _generate(client, prompt)
    for label, response in (("computed", computed), ("loaded", loaded)):
        print(f"{name}, {label} prompt: {response.speculation.accepted_tokens} drafts accepted")
    met = stats.at_least(
        f"{name}: share of a prompt loaded after a restart", loaded.usage.cached_tokens / len(prompt), MIN_LOADED
    )
    label = f"{name}: largest difference of a log probability after that"
    return stats.at_most(label, _largest_difference(computed, loaded), tolerance) and met


async def _generate(client: AsyncClient, prompt: Sequence[int]) -> Generation:
    return await client.generate(prompt, temperature=0, max_tokens=MAX_TOKENS, ignore_eos=True, logprobs=0)


def _largest_difference(first: Generation, second: Generation) -> float:
    """Compare up to the first token that differs, which rounding may cause if two are nearly tied."""
    largest = 0.0
    for one, other in zip(first.tokens, second.tokens, strict=True):
        assert one.logprobs is not None
        assert other.logprobs is not None
        largest = max(largest, abs(one.logprobs.logprob - other.logprobs.logprob))
        if one.id != other.id:
            break
    return largest
