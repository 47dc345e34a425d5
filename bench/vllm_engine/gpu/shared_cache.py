"""Times hits in host memory, and checks that a verifier loads a prompt which its predecessor computed."""

import asyncio
import random
import signal
import subprocess
from argparse import Namespace
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

import torch
from paceline.local.cluster import LocalCluster
from paceline_client import AsyncClient, Generation

from bench.lib import stats
from bench.vllm_engine import servers
from bench.vllm_engine.gpu.setups import base_spec

VERIFIER = "verifier-0"
MAX_TOKENS = 16
MIN_LOADED = 0.5  # a hybrid model's block may be a quarter of the prompt
PAGE = 32
NUM_PROMPTS = 8  # which take turns on an engine that holds two
MAX_HIT_RATIO = 0.4


async def check_host_memory(arguments: Namespace) -> bool:
    """The time of a hit is only a goal, since it depends on the card and on its bus."""
    print(f"starting {arguments.cache_model}", flush=True)
    length = arguments.cache_tokens
    spec = replace(base_spec(arguments), model=arguments.cache_model).with_engine_args(
        f"--max-model-len={length + PAGE}",
        f"--block-size={PAGE}",
        f"--num-gpu-blocks-override={2 * length // PAGE + 4}",
    )
    prompts = [random.SystemRandom().choices(range(100, 200), k=length) for _ in range(1 + NUM_PROMPTS)]
    others = await asyncio.to_thread(_gpus_by_process)
    async with LocalCluster(spec) as cluster:
        await servers.time_first_token(cluster.http_url, prompts.pop())  # a warm-up
        computed, loaded = [
            [await servers.time_first_token(cluster.http_url, one) for one in prompts] for _ in range(2)
        ]
        gpus = await asyncio.to_thread(_gpus_by_process)
    computed_s, loaded_s = ([hit.seconds for hit in hits] for hits in (computed, loaded))
    share = sum(hit.cached_tokens for hit in loaded) / (NUM_PROMPTS * length)
    print(f"host memory: ms to the first token {stats.millis(loaded_s)}, and {stats.millis(computed_s)} if computed")
    print(f"host memory: {share:.0%} of the prompts were loaded")
    label = "host memory: first token after a hit, against computing"
    met = stats.goal_at_most(label, stats.ratio(loaded_s, computed_s), MAX_HIT_RATIO)
    ours = [count for process, count in gpus.items() if process not in others]
    if len(ours) < 2:
        print("host memory: no ranks' contexts were compared; that needs --vllm-arg=--tensor-parallel-size=2")
        return met
    return stats.bars({"host memory: no rank has a context on another's GPU": max(ours) == 1}) and met


def _gpus_by_process() -> Counter[str]:
    """Count the GPUs on which each process has a context. In a container, nvidia-smi may list none."""
    if not torch.cuda.is_available():
        return Counter()
    command = ["nvidia-smi", "--query-compute-apps=pid", "--format=csv,noheader"]
    output = subprocess.run(command, capture_output=True, text=True, check=True, timeout=servers.STOP_GRACE_S).stdout
    return Counter(filter(str.isdigit, output.split()))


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
