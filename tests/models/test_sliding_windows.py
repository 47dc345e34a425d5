"""Layers that keep only their window give the results of layers that keep every token."""

import random

import pytest
import torch
import transformers
from paceline.cache.prefixes.tiers import WritePolicy
from paceline.engine.kv_cache.capacity import KvBudget

from tests.integration.test_recurrent_served import STEP_TOKENS, Request, run, serving, source
from tests.models import gemma4_and_gpt_oss
from tests.models.engine_tiny import COMMON, configs, random_tokens, tiny_engine
from tests.models.test_engine_families import logits_of
from tests.models.test_engine_recurrent import run_prompt
from tests.unit.cache.prefixes.test_cache_tiers import DictStore

ONE_WINDOW = KvBudget(max_bytes=1)
CONFIGS = {
    "gemma2": configs()["gemma2"],
    "gemma3": configs()["gemma3"],
    "gemma4": gemma4_and_gpt_oss.config_of("gemma4_small").text_config,
    "gpt_oss": gemma4_and_gpt_oss.config_of("gpt_oss"),
    "mistral": transformers.MistralConfig(**COMMON, sliding_window=33),  # every layer has the window
}
# Wide enough for a block with all layers to be four pages.
WIDE = transformers.Gemma3TextConfig(**COMMON, head_dim=512, sliding_window=40, sliding_window_pattern=2)


def trimmed(config=CONFIGS["gemma3"], **options):
    engine = tiny_engine(config, step_tokens=STEP_TOKENS, **options)
    assert engine.kv_plan.windows
    return engine


async def answer(engine, prompt, store=None, max_tokens=12, **options):
    request = Request(source("s", prompt, max_tokens))
    async with serving(engine, store or DictStore(), **options) as served:
        await run(served, [request])
    engine.check_integrity()
    return request


async def untrimmed_output(prompt, max_tokens=12, config=CONFIGS["gemma3"]):
    return (await answer(tiny_engine(config), prompt, max_tokens=max_tokens)).output


@pytest.mark.parametrize("native", [True, False])
@pytest.mark.parametrize("family", CONFIGS)
def test_logits_are_bitwise_equal(family, native):
    options = {"dtype": torch.bfloat16 if native else torch.float32, "native": native}
    engine = trimmed(CONFIGS[family], kv_budget=ONE_WINDOW, **options)
    whole = tiny_engine(CONFIGS[family], **options)
    assert engine.info.numerics_class == whole.info.numerics_class
    assert engine.kv_bytes < 0.75 * whole.kv_bytes
    first = random_tokens(0, 700)
    for tokens, expected in ((first, 0), (first[:695] + random_tokens(1, 100), 688)):
        cached, logits = run_prompt(engine, tokens, chunk=90)
        assert cached == expected
        assert torch.equal(logits, logits_of(whole, tokens)[-1])


async def test_outputs_survive_drafts_preemption_and_killed_verifiers():
    rng, shared = random.Random(0), random_tokens(0, 60)
    prompts = [shared + random_tokens(length, length) for length in (5, 9, 30, 400)]
    expected = [await untrimmed_output(prompt, 450) for prompt in prompts]
    requests = [Request(source(f"s{i}", prompt, 450), expected[i], rng) for i, prompt in enumerate(prompts)]
    store = DictStore()
    preemptions = failovers = 0
    while not all(request.is_done for request in requests):
        engine = trimmed(kv_budget=KvBudget() if failovers % 3 == 2 else ONE_WINDOW)
        async with serving(engine, store, rng.choice(list(WritePolicy))) as served:
            preemptions += await run(served, requests, max_steps=rng.randint(40, 60))
            if rng.randrange(2):
                await served.connector.flush()
        engine.check_integrity()
        failovers += 1
    assert [request.output for request in requests] == expected
    assert failovers > 3
    assert preemptions > 0
    assert all(request.accepted for request in requests)


async def test_the_memory_tier_restores_a_window_that_the_engine_has_released():
    first = random_tokens(0, 1000)
    edited = first[:400] + random_tokens(1, 20)
    requests = [Request(source(name, prompt, 12)) for name, prompt in (("a", first), ("b", edited))]
    async with serving(trimmed(kv_budget=ONE_WINDOW), DictStore(), WritePolicy.BACK) as served:
        for request in requests:
            await run(served, [request])
    assert (requests[1].cached, requests[1].output) == (400, await untrimmed_output(edited))


async def test_a_prompt_that_exceeds_the_memory_tier_survives_a_restart():
    store, prompt = DictStore(), random_tokens(0, 900)
    async with serving(trimmed(), store, WritePolicy.SELECTIVE, memory_bytes=1) as served:
        await run(served, [Request(source("s", prompt, 12))])
        await served.connector.save_recent_prompts()
    assert len(store.records) == 900 // 16 + 11  # the KV pages, and two windows that are one page apart
    request = await answer(trimmed(kv_budget=ONE_WINDOW), prompt, store, memory_bytes=1)
    assert (request.cached, request.output) == (896, await untrimmed_output(prompt))


async def test_a_window_with_a_damaged_page_is_used_up_to_that_page():
    store, prompt = DictStore(), random_tokens(0, 5 * STEP_TOKENS + 1)
    expected = await answer(trimmed(), prompt, store)
    key = list(store.records)[-3]  # a step's window pages follow its KV pages
    store.records[key] = store.records[key][:-4] + b"torn"
    request = await answer(trimmed(), prompt, store)
    assert (request.cached, request.output) == (5 * STEP_TOKENS - 3 * 16, expected.output)


async def test_blocks_with_all_layers_are_loaded():
    store, prompt = DictStore(), random_tokens(0, 600)
    await answer(tiny_engine(WIDE), prompt, store)
    engine = trimmed(WIDE, kv_budget=ONE_WINDOW)
    # Into an empty engine, after resident pages, and among resident pages whose window is gone.
    for length, expected in ((100, 64), (600, 576), (200, 192)):
        request = await answer(engine, prompt[:length], store, write=WritePolicy.BACK)
        assert (request.cached, request.output) == (expected, await untrimmed_output(prompt[:length], config=WIDE))
