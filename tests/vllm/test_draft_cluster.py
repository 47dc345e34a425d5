"""A cluster whose target and draft model both run on vLLM."""

import asyncio
import json

import torch
import transformers
from paceline.common.types.params import SamplingParams
from paceline.engine.sampling.sampler import Row, sample
from paceline.local.cluster import ClusterSpec
from paceline_client import AsyncClient, Speculation

from tests.e2e.hosting import PATIENT, hosted_cluster, logs_on_failure
from tests.support.waiting import until
from tests.vllm.cpu_settings import CPU_ARGS
from tests.vllm.kit import TINY, K, reference_tokens, save_tiny

PROMPT = list(range(40, 60))
LENGTH = {"max_tokens": 24, "ignore_eos": True}


@torch.no_grad()
def save_pair(folder):
    """The draft model is the target with a noisy LM head, so it is sometimes right.

    The target's further layers add nothing but time. A draft model as slow as its target could never draft ahead.
    """
    draft = save_tiny(folder / "draft")
    target = save_tiny(folder / "target", transformers.LlamaConfig(**TINY | {"num_hidden_layers": 24}))
    for layer in target.model.layers:
        layer.self_attn.o_proj.weight.zero_()
        layer.mlp.down_proj.weight.zero_()
    target.load_state_dict(draft.state_dict(), strict=False)
    target.save_pretrained(folder / "target")
    draft.lm_head.weight += 0.04 * torch.randn_like(draft.lm_head.weight)
    draft.save_pretrained(folder / "draft")
    return target, draft


async def test_tokens_accepted_counts_and_proposers_are_as_predicted(tmp_path):
    target, draft = save_pair(tmp_path)

    async def check(client, sampling):
        async with client.stream(PROMPT, **sampling, **LENGTH, speculation=Speculation("fixed", K, "model")) as stream:
            chunks = [chunk async for chunk in stream]
        params = SamplingParams(**sampling, **LENGTH)
        tokens = reference_tokens(target, PROMPT, params)
        assert [token.id for chunk in chunks for token in chunk.tokens] == tokens
        logits = draft(torch.tensor([PROMPT + tokens[:-1]])).logits[0, len(PROMPT) - 1 :].detach()
        drafts = sample(logits, [Row(params, position) for position in range(len(tokens))]).tolist()
        for chunk in chunks:
            misses = (i for i in range(chunk.verified) if drafts[chunk.index + i] != tokens[chunk.index + i])
            assert chunk.accepted == next(misses, chunk.verified), chunk
            proposers = ["small" if index < chunk.accepted else None for index in range(len(chunk.tokens))]
            assert [token.proposer_model_id for token in chunk.tokens] == proposers
        assert 3 < sum(chunk.accepted for chunk in chunks) < sum(chunk.verified for chunk in chunks)

    async def uses_trees(client):
        sampling = {"temperature": 0.9, "seed": 3, **LENGTH}
        async with client.stream(PROMPT, **sampling, speculation=Speculation("auto", drafter="model")) as stream:
            tokens = [token async for chunk in stream for token in chunk.tokens]
        assert [token.id for token in tokens] == reference_tokens(target, PROMPT, SamplingParams(**sampling))
        return await num_ahead_hits() and any(token.proposer_model_id == "small" for token in tokens)

    async def num_ahead_hits():
        return (await hosted.status())["stats"]["rounds"]["ahead_hits"]

    spec = ClusterSpec(
        model=str(tmp_path / "target"),
        draft_model=str(tmp_path / "draft"),
        engine="vllm",
        engine_args=CPU_ARGS,
        settings=(
            *PATIENT,
            "router.generation_config=false",
            "router.draft_ahead=always",
            f"verifier.engine.vllm.num_speculative_tokens={K}",
            "draft.engine.name=vllm",
            "draft.engine.model_id=small",
            f"draft.engine.vllm.args={json.dumps(CPU_ARGS)}",
        ),
    )
    with hosted_cluster(spec) as hosted:
        await hosted.until_healthy()
        async with logs_on_failure(hosted.log_tails), AsyncClient(hosted.address) as client:
            samplings = ({"temperature": 0.0}, {"temperature": 0.9, "top_p": 0.95, "seed": 11})
            await asyncio.gather(*(check(client, sampling) for sampling in samplings))
            assert not await num_ahead_hits(), "a fixed K never drafts ahead"
            await until(lambda: uses_trees(client), "accepted drafts from a tree")
