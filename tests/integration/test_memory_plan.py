"""``serve`` and the verifier count the same keys, values and states."""

import json

import pytest
import torch
import transformers
from paceline.common.types.errors import InvalidRequest
from paceline.engine import probe
from paceline.engine.assembly import EngineSpec
from paceline.engine.kv_cache.capacity import KvBudget
from paceline.engine.kv_cache.plan import KvCosts, KvDemand, KvPlan, plan_cache
from paceline.engine.kv_cache.sizes import PAGE
from paceline.engine.layers import attention
from paceline.engine.layers.recurrent import replace_recurrent_layers
from paceline.engine.loader.checkpoint.cache_shape import cache_shape
from paceline.engine.loader.footprint import footprint
from paceline.engine.loader.resolver import LocalModel
from paceline.local.checkpoint import Checkpoint
from paceline.local.gpu.model_size import model_size
from paceline.local.memory import needed_bytes, plan_memory
from paceline.local.spec import ClusterSpec
from paceline.training.adaptation.answers import target_spec

from bench.cache.conversation.published import CONFIGS, costs_of
from tests.models import gemma4_and_gpt_oss, hybrids
from tests.models.engine_tiny import COMMON, configs, tiny_model

GIB = 1 << 30
TINY = {
    **configs(),
    **{name: hybrids.config_of(name).get_text_config() for name in hybrids.FAMILIES},
    **{name: gemma4_and_gpt_oss.config_of(name).get_text_config() for name in gemma4_and_gpt_oss.FAMILIES[:4]},
    "mistral": transformers.MistralConfig(**COMMON, sliding_window=33),
    "phi3": transformers.Phi3Config(**COMMON, sliding_window=262144),
    "qwen2": transformers.Qwen2Config(**COMMON, sliding_window=33, use_sliding_window=True, max_window_layers=1),
}


def published(folder, name, weight_bytes=GIB):
    (folder / "config.json").write_text(json.dumps({"text_config": CONFIGS[name]}))
    with (folder / "model.safetensors").open("wb") as sparse:
        sparse.truncate(weight_bytes)
    return LocalModel(folder, "m")


def plan_bytes(costs: KvCosts, plan: KvPlan) -> int:
    """Return the memory of a cache that is full. Its padding is never written, and takes none."""
    num_bytes = plan.tokens * costs.token_bytes
    if plan.windows is not None:
        num_bytes += plan.windows.pages * PAGE * costs.window_token_bytes
    if plan.states is not None:
        num_bytes += plan.states.sessions * costs.shape.session_bytes
        num_bytes += plan.states.checkpoints * costs.shape.state_bytes
    return num_bytes


def granted(model, available, **fields):
    limits = plan_memory(ClusterSpec(model="m", **fields), {"m": model}, available)["verifier"]
    return KvBudget(max_bytes=limits["engine.kv_max_bytes"], host_reserved_bytes=GIB)


@pytest.mark.parametrize("family", TINY)
@torch.inference_mode()
def test_the_configuration_gives_the_shapes_of_the_loaded_layers(family):
    config = TINY[family]
    model = tiny_model(config, torch.float32)
    attention.register()
    model.set_attn_implementation(attention.NAME)
    replace_recurrent_layers(model)
    loaded = probe.trace_model(model, torch.device("cpu")).cache_shape(2, config.max_position_embeddings)
    assert cache_shape(json.loads(config.to_json_string()), config.num_hidden_layers, 2) == loaded


@pytest.mark.parametrize("name", CONFIGS)
def test_omitted_settings_are_those_of_transformers(name):
    complete = transformers.AutoConfig.for_model(**CONFIGS[name])
    assert cache_shape(json.loads(complete.to_json_string()), complete.num_hidden_layers, 2) == costs_of(name).shape


@pytest.mark.parametrize(("name", "full", "sliding"), [("Gemma 4 E4B", 16, 40), ("Gemma 4 31B", 80, 800)])
def test_gemma_4_has_wider_heads_in_its_full_layers(tmp_path, name, full, sliding):
    model = published(tmp_path, name)
    assert footprint(model, "bfloat16").kv_per_token == (full + sliding) << 10
    on_gpu = model_size(Checkpoint.read(model), "bfloat16", ())
    assert (on_gpu.full_per_token, on_gpu.sliding_per_token) == (full << 10, sliding << 10)


@pytest.mark.parametrize("context", [3001, 32768, 100_000])
@pytest.mark.parametrize("name", CONFIGS)
def test_a_context_is_served_in_full_or_refused(tmp_path, name, context):
    model, costs = published(tmp_path, name), costs_of(name)
    least = needed_bytes(ClusterSpec(model="m", max_model_len=context), footprint(model, "bfloat16"), None)
    for available in (least, least + GIB, 100 * GIB):
        budget = granted(model, available, max_model_len=context)
        while_others_load = GIB + budget.max_bytes
        plan = plan_cache(costs, KvDemand(context, requires_context=True), budget, while_others_load, on_host=True)
        assert plan.tokens >= context
        assert plan_bytes(costs, plan) <= budget.max_bytes
    longest = (context - 1) // 16 * 16
    with pytest.raises(InvalidRequest, match=f"--max-model-len: the KV cache for {context} .* holds {longest} tokens"):
        granted(model, least - 1000, max_model_len=context)


def test_a_configured_capacity_must_hold_the_context(tmp_path):
    with pytest.raises(InvalidRequest, match="8192 tokens exceeds the 4096"):
        granted(
            published(tmp_path, "gpt-oss-20b"),
            99 * GIB,
            max_model_len=8192,
            settings=("verifier.engine.kv_tokens=4096",),
        )
    with pytest.raises(InvalidRequest, match="8192 tokens exceeds the 4096"):
        plan_cache(costs_of("gpt-oss-20b"), KvDemand(8192, True, 4096), KvBudget(), 99 * GIB, on_host=True)


@pytest.mark.parametrize("name", ["Qwen3.5-4B", "Gemma 4 E4B"])
def test_states_and_windows_beside_a_configured_capacity_keep_to_the_limits(tmp_path, name):
    costs, demand = costs_of(name), KvDemand(131072, tokens=131072)
    pages_bytes = demand.tokens * costs.token_bytes

    def extra_gib(budget, available):
        return (plan_bytes(costs, plan_cache(costs, demand, budget, available, on_host=True)) - pages_bytes) / GIB

    for budget, gib in (
        (KvBudget(), 2),
        (KvBudget(fraction=0.75), 3),
        (KvBudget(max_bytes=pages_bytes + GIB), 1),
        (KvBudget(host_reserved_bytes=GIB), 1.5),
    ):
        assert gib - 0.2 < extra_gib(budget, pages_bytes + 4 * GIB) <= gib
    available = 2 * pages_bytes + 12 * GIB
    shared = granted(published(tmp_path, name), available, verifiers=2, settings=("verifier.engine.kv_tokens=131072",))
    assert 1 < extra_gib(shared, available) < 2  # a quarter of what the weights and memory tiers leave


@pytest.mark.parametrize(("trims", "tokens"), [(True, 32768), (False, 4096)])
def test_gemma_4_31b_on_32_gb(tmp_path, trims, tokens):
    model = published(tmp_path, "Gemma 4 31B", 18 * GIB)
    budget = granted(model, 30 * GIB, settings=(f"verifier.trim_sliding_windows={trims}",))
    costs = costs_of("Gemma 4 31B")
    costs = costs if trims else KvCosts(costs.shape)
    assert plan_cache(costs, KvDemand(262144), budget, 11 * GIB, on_host=True).tokens == tokens


@pytest.mark.parametrize("name", CONFIGS)
def test_adapt_has_room_for_32_answers_at_once(tmp_path, name):
    budget = KvBudget(max_bytes=target_spec(EngineSpec("m"), published(tmp_path, name)).kv_max_bytes)
    plan = plan_cache(KvCosts(costs_of(name).shape), KvDemand(131072), budget, 99 * GIB, on_host=True)
    assert plan.tokens >= 32 * 512
    assert plan.states is None or plan.states.sessions >= 32
