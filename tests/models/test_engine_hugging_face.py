"""The engine's logits and greedy outputs match Hugging Face transformers."""

import copy
from typing import Any

import pytest
import torch
import transformers
from paceline.common.types.errors import InvalidRequest
from paceline.engine import architecture

from tests.models.engine_tiny import (
    COMMON,
    VOCAB,
    configs,
    greedy_slice,
    plan,
    random_tokens,
    tiny_engine,
    tiny_model,
)

ARCHITECTURES = sorted(configs())


@pytest.mark.parametrize("native", [True, False])
@pytest.mark.parametrize("arch", ARCHITECTURES)
def test_logits_match_the_transformers_forward_pass(arch: str, native: bool) -> None:
    config = configs()[arch]
    tokens = random_tokens(3, 200)
    with torch.no_grad():
        expected = tiny_model(config, torch.float32)(torch.tensor([tokens])).logits[0]
    engine = tiny_engine(config, native=native)
    assert engine.reserve("a", 200)
    logits = engine.forward(plan(greedy_slice("a", 0, tokens)))
    assert expected.std() > 0.1
    torch.testing.assert_close(logits, expected, atol=1e-4, rtol=0)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_non_deterministic_mode_matches_up_to_rounding_and_has_its_own_numerics_class(dtype: torch.dtype) -> None:
    config, tokens = configs()["llama"], random_tokens(3, 200)
    engines = [tiny_engine(config, dtype=dtype, deterministic=deterministic) for deterministic in (True, False)]
    logits = []
    for engine in engines:
        assert engine.reserve("a", 200)
        logits.append(engine.forward(plan(greedy_slice("a", 0, tokens))).float())
    torch.testing.assert_close(logits[1], logits[0], atol=1e-4 if dtype is torch.float32 else 0.1, rtol=0)
    assert engines[0].info.numerics_class != engines[1].info.numerics_class
    assert engines[1].info.numerics["matmul"] == "free"


@pytest.mark.parametrize("native", [True, False])
@pytest.mark.parametrize("context", [16, 17, 20, 64, 128, 299])
def test_the_context_may_be_shorter_than_the_startup_probes(context: int, native: bool) -> None:
    config = copy.deepcopy(configs()["gpt2"])
    config.n_positions = context
    tokens = random_tokens(3, context)
    with torch.no_grad():
        expected = tiny_model(config, torch.float32)(torch.tensor([tokens])).logits[0]
    engine = tiny_engine(config, native=native)
    assert len(engine.cost_curve()) >= 2
    assert engine.reserve("a", context)
    torch.testing.assert_close(engine.forward(plan(greedy_slice("a", 0, tokens))), expected, atol=1e-4, rtol=0)


@pytest.mark.parametrize("native", [True, False])
@pytest.mark.parametrize("arch", ARCHITECTURES)
def test_greedy_output_matches_transformers_generate(arch: str, native: bool) -> None:
    config = configs()[arch]
    prompt = random_tokens(4, 12)
    model = tiny_model(config, torch.float32)
    model.generation_config.eos_token_id = None
    with torch.no_grad():
        out = model.generate(
            torch.tensor([prompt]),
            attention_mask=torch.ones(1, len(prompt), dtype=torch.int64),
            do_sample=False,
            max_new_tokens=40,
            pad_token_id=0,
        )
    engine = tiny_engine(config, native=native)
    assert engine.reserve("a", 60)
    tokens, start = list(prompt), 0
    while len(tokens) < out.shape[1]:
        result = engine.step(plan(greedy_slice("a", start, tokens[start:], 1)))
        start = len(tokens)
        tokens += result.samples[0]
    assert tokens == out[0].tolist()


@pytest.mark.parametrize(
    ("config", "message"),
    [
        (
            transformers.OlmoeConfig(
                vocab_size=VOCAB, hidden_size=32, num_hidden_layers=1, num_attention_heads=2, num_key_value_heads=2,
                intermediate_size=32, num_experts=8, pad_token_id=0, eos_token_id=2,
                bos_token_id=1,
            ),
            "Olmoe",
        ),
        (
            transformers.BloomConfig(vocab_size=VOCAB, hidden_size=32, n_layer=2, n_head=2),
            "needs 2 layers that bypass",
        ),
        (
            transformers.LlamaConfig(
                vocab_size=VOCAB, hidden_size=32, num_hidden_layers=1, num_attention_heads=2, intermediate_size=32,
                rope_parameters={"rope_type": "dynamic", "factor": 2.0, "rope_theta": 10000.0},
            ),
            "dynamic",
        ),
        (
            transformers.GPT2Config(vocab_size=VOCAB, n_embd=32, n_layer=1, n_head=2, n_positions=8),
            "max_position_embeddings: expected at least 16",
        ),
        (
            transformers.Qwen3Config(
                vocab_size=VOCAB, hidden_size=32, num_hidden_layers=1, num_attention_heads=2, head_dim=16,
                intermediate_size=32, layer_types=["chunked_attention"],
            ),
            "needs layers of the type chunked_attention",
        ),
    ],
)  # fmt: skip
def test_models_that_cannot_be_batch_invariant_are_rejected(config: Any, message: str, tmp_path) -> None:
    with pytest.raises(InvalidRequest, match=message):
        tiny_engine(config)
    config.save_pretrained(tmp_path)
    with pytest.raises(InvalidRequest, match=message):
        architecture.check(tmp_path)


@pytest.mark.parametrize("arch", ARCHITECTURES)
def test_supported_models_pass_the_check_without_weights(arch, tmp_path) -> None:
    configs()[arch].save_pretrained(tmp_path)
    architecture.check(tmp_path)


def test_only_the_layers_that_are_kept_are_checked(tmp_path) -> None:
    transformers.Qwen2MoeConfig(**COMMON, num_experts=4, mlp_only_layers=[0]).save_pretrained(tmp_path)
    architecture.check(tmp_path, layers=1)
    with pytest.raises(InvalidRequest, match=r"layers\.1\."):
        architecture.check(tmp_path)
