"""The bars of correctness: accepted drafts, a grammar, full memory, and tokens that plain vLLM would have sampled."""

import asyncio
import random
import re
from collections import Counter
from collections.abc import Sequence

from paceline.common.types.params import MAX_DRAFT_TOKENS, MAX_LOGPROBS, SamplingParams
from paceline.local.cluster import LocalCluster
from paceline.telemetry.metrics import KV_TOKENS, PREEMPTIONS
from paceline_client import AsyncClient, Generation, Speculation
from prometheus_client.parser import text_string_to_metric_families

from bench.lib import stats
from bench.vllm_engine import servers
from bench.vllm_engine.gpu.setups import LOOKUP
from bench.vllm_engine.rounding import shortfall

CHECKED = (SamplingParams(0.0), SamplingParams(0.8, top_p=0.9, seed=1), SamplingParams(1.0, seed=2))
PATTERN = "[0-9]{3}"
FEW_TOKENS = range(100, 104)  # in a text of only these, a lookup finds a draft for every step

Responses = list[tuple[SamplingParams, Generation]]


async def check_drafter(
    client: AsyncClient, drafting: Speculation, prompts: Sequence[Sequence[int]], max_tokens: int
) -> tuple[Responses, bool]:
    """Return the responses for plain vLLM to score, and whether drafts are accepted and a grammar is obeyed."""

    async def generate(params: SamplingParams, prompt: Sequence[int]) -> Generation:
        return await client.generate(
            prompt,
            temperature=params.temperature,
            top_p=params.top_p,
            seed=params.seed,
            max_tokens=max_tokens,
            ignore_eos=True,
            speculation=drafting,
        )

    if drafting.drafter == LOOKUP:  # asking twice gives it an answer to copy
        prompts = [[*prompt, *(await generate(CHECKED[0], prompt)).token_ids, *prompt] for prompt in prompts]
    cases = [(params, prompt) for params in CHECKED for prompt in prompts]
    responses = await asyncio.gather(*(generate(*case) for case in cases))
    text = (await client.generate(prompts[0], regex=PATTERN, max_tokens=8, speculation=drafting)).text
    accepted = sum(response.speculation.accepted_tokens for response in responses)
    verified = sum(response.speculation.verified_tokens for response in responses)
    met = stats.bars(
        {
            f"{drafting.drafter}: drafts are accepted ({accepted} of {verified})": accepted > 0,
            f"{drafting.drafter}: a grammar is obeyed ({text!r})": re.fullmatch(PATTERN, text) is not None,
        }
    )
    return [(params, response) for (params, _), response in zip(cases, responses, strict=True)], met


async def check_full_memory(cluster: LocalCluster, client: AsyncClient, num_requests: int, max_tokens: int) -> bool:
    """Overfill the KV cache with requests that need the most of the sampler's memory: top-p, and the longest drafts."""
    (model,) = await client.models()
    before = await _verifier_metrics(cluster)
    kv_tokens = before[KV_TOKENS.name]
    prompt_len = min(max(1, kv_tokens // num_requests - max_tokens // 4), model.context_length - max_tokens)
    calls = (
        client.generate(
            random.Random(seed).choices(FEW_TOKENS, k=prompt_len),  # noqa: S311
            temperature=1.5,
            top_p=0.95,
            seed=seed,
            logit_bias=dict.fromkeys(FEW_TOKENS, 100),
            max_tokens=max_tokens,
            ignore_eos=True,
            speculation=Speculation("fixed", MAX_DRAFT_TOKENS, LOOKUP, continuations=False),
        )
        for seed in range(num_requests)
    )
    num_complete = sum(len(response.tokens) == max_tokens for response in await asyncio.gather(*calls))
    preemptions = (await _verifier_metrics(cluster) - before)[PREEMPTIONS.name]
    demand = num_requests * (prompt_len + max_tokens) / kv_tokens
    hint = "; raise --max-model-len to fill it" if demand < 1 else ""
    print(f"full memory: the requests need {demand:.0%} of the KV cache, and caused {preemptions} preemptions{hint}")
    return stats.bars({f"full memory: all {num_requests} responses are complete": num_complete == num_requests})


async def _verifier_metrics(cluster: LocalCluster) -> Counter[str]:
    async with servers.client(f"http://{cluster.processes['verifier-0'].admin}") as http:
        text = (await http.get("/metrics")).raise_for_status().text
    totals: Counter[str] = Counter()
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            if sample.name in (KV_TOKENS.name, PREEMPTIONS.name):
                totals[sample.name] += int(sample.value)
    return totals


def check_no_restarts(cluster: LocalCluster, drafter: str) -> bool:
    """Failover would hide a crash from the clients."""
    stayed_up = all(process.pid is not None and not process.restarts for process in cluster.processes.values())
    return stats.bars({f"{drafter}: no process has crashed": stayed_up})


async def check_tokens(url: str, drafter: str, responses: Responses, tolerance: float) -> bool:
    shortfalls = []
    async with servers.client(url) as http:
        for params, response in responses:
            tokens = [*response.started.prompt_token_ids, *response.token_ids]
            scored = await servers.complete(http, tokens, max_tokens=1, prompt_logprobs=MAX_LOGPROBS)
            rows = scored["choices"][0]["prompt_logprobs"][-len(response.tokens) :]
            for position, (token, row) in enumerate(zip(response.token_ids, rows, strict=True)):
                logprobs = {int(rival): entry["logprob"] for rival, entry in row.items()}
                shortfalls.append(shortfall(token, logprobs, params, position))
    print(f"{drafter}: {shortfalls.count(0)} of {len(shortfalls)} tokens are exactly plain vLLM's samples")
    name = f"{drafter}: largest logit difference that would explain any other"
    return stats.at_most(name, max(shortfalls), tolerance)
