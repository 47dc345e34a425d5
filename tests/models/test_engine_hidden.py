"""A step returns the same hidden states as transformers, and requesting them changes nothing else."""

from dataclasses import replace
from typing import Any

import pytest
import torch
from paceline.common.types.errors import InvalidRequest, Unsupported
from paceline.engine.fake.engine import FakeEngine, FakeOptions
from paceline.engine.fake.features import HIDDEN_SIZE, LAYERS
from paceline.engine.interface import HiddenStates, HiddenStatesSpec, Slice, StepPlan
from paceline.engine.torch_engine import TorchEngine

from tests.models.engine_tiny import GREEDY, configs, greedy_slice, random_tokens, tiny_engine, tiny_model

ALL = HiddenStatesSpec((-1, 0, 1), last=True)
BACKENDS: list[dict[str, Any]] = [{"native": True}, {"native": True, "native_matmul": False}, {"native": False}]
TOKENS = random_tokens(3, 150)


def plan_with_hidden(*slices: Slice, spec: HiddenStatesSpec = ALL) -> StepPlan:
    """Build a step in which every slice requests hidden states."""
    return StepPlan(0, tuple(replace(step_slice, hidden=True) for step_slice in slices), spec)


def step_hidden_states(engine: TorchEngine, plan: StepPlan) -> list[HiddenStates]:
    states = [item.hidden for item in engine.step(plan).by_slice()]
    assert all(item is not None for item in states)
    return [item for item in states if item is not None]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("name", ["llama", "gemma2"])
def test_hidden_states_match_transformers(name: str, backend: dict[str, Any], dtype: torch.dtype) -> None:
    config = configs()[name]
    with torch.no_grad():
        out = tiny_model(config, dtype)(torch.tensor([TOKENS]), output_hidden_states=True)
    embedded, first, last = (states[0].float() for states in out.hidden_states)
    engine = tiny_engine(config, dtype, **backend)
    assert (engine.info.layers, engine.info.hidden_size) == (2, 48)
    assert engine.reserve("a", 150)
    [hidden] = step_hidden_states(engine, plan_with_hidden(greedy_slice("a", 0, TOKENS)))
    assert hidden.last is not None
    assert hidden.layers.dtype == dtype
    assert hidden.layers.shape == (150, 3 * 48)
    assert torch.equal(hidden.layers[:, :48].float(), embedded)
    # The tolerance allows for bfloat16 rounding but still catches a wrong layer, row or norm.
    for actual, expected in ((hidden.layers[:, 48:96], first), (hidden.last, last)):
        relative_error = (actual.float() - expected).square().mean().sqrt() / expected.square().mean().sqrt()
        assert relative_error < (1e-5 if dtype == torch.float32 else 0.03), relative_error
    normed = engine._model.model.norm(hidden.layers[None, :, 96:])[0]
    torch.testing.assert_close(normed, hidden.last, rtol=2**-7, atol=1e-2 if dtype == torch.bfloat16 else 1e-6)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("backend", BACKENDS)
def test_requesting_hidden_states_does_not_change_the_logits(backend: dict[str, Any], dtype: torch.dtype) -> None:
    engine = tiny_engine(configs()["llama"], dtype, **backend)
    assert engine.reserve("a", 150)
    assert engine.reserve("b", 20)
    slices = greedy_slice("a", 0, TOKENS), greedy_slice("b", 0, TOKENS[:20])
    expected = engine.forward(StepPlan(0, slices))
    for spec in (ALL, HiddenStatesSpec((1,)), HiddenStatesSpec((-1,))):
        assert torch.equal(engine.forward(plan_with_hidden(*slices, spec=spec)), expected)


@pytest.mark.parametrize("backend", BACKENDS)
def test_hidden_states_are_batch_invariant(backend: dict[str, Any]) -> None:
    engine = tiny_engine(configs()["llama"], torch.bfloat16, **backend)
    assert engine.reserve("a", 150)
    assert engine.reserve("b", 40)
    [whole] = step_hidden_states(engine, plan_with_hidden(greedy_slice("a", 0, TOKENS)))
    assert whole.last is not None
    other_slice = greedy_slice("b", 0, random_tokens(4, 31))
    for start, end in ((0, 70), (70, 71), (71, 150)):  # chunks with and without sampled rows
        chunk = replace(greedy_slice("a", start, TOKENS[start:end], samples=start % 2), hidden=True)
        step = engine.step(StepPlan(0, (other_slice, chunk), ALL))
        assert step.hidden[0] is None
        part = step.by_slice()[1].hidden
        assert part is not None
        assert part.last is not None
        assert torch.equal(part.layers, whole.layers[start:end])
        assert torch.equal(part.last, whole.last[start:end])


def test_invalid_layer_indices_are_rejected() -> None:
    engine = tiny_engine(configs()["llama"])
    assert engine.reserve("a", 4)
    for layers in ((), (2,), (-2,), (1, 0), (0, 0)):
        with pytest.raises(InvalidRequest, match=r"layers: expected .* -1 \(the embedding\) and 1"):
            engine.step(plan_with_hidden(greedy_slice("a", 0, TOKENS[:4]), spec=HiddenStatesSpec(layers)))
        with pytest.raises(InvalidRequest, match="layers"):
            FakeEngine().step(plan_with_hidden(greedy_slice("a", 0, TOKENS[:4]), spec=HiddenStatesSpec((LAYERS,))))
    other = tiny_engine(configs()["gpt2"])
    assert other.reserve("a", 4)
    with pytest.raises(Unsupported, match="hidden states of GPT2Model"):
        other.step(plan_with_hidden(greedy_slice("a", 0, TOKENS[:4])))


def test_fake_engine_hidden_states_depend_only_on_the_last_tokens() -> None:
    engine = FakeEngine(FakeOptions(order=2))
    assert engine.reserve("a", 20)
    tokens = tuple(b"once upon a time")
    engine.step(StepPlan(0, (Slice("a", 0, tokens[:10], 0, GREEDY, 1),)))
    step = engine.step(
        plan_with_hidden(Slice("a", 10, tokens[10:], 1, GREEDY, 1), spec=HiddenStatesSpec((0, 2), last=True))
    )
    [hidden] = [result.hidden for result in step.by_slice()]
    assert hidden is not None
    assert hidden.last is not None
    assert hidden.layers.shape == (6, 2 * HIDDEN_SIZE)
    other = FakeEngine(FakeOptions(order=2))
    assert torch.equal(hidden.layers[3, HIDDEN_SIZE:], other.states.state(2, tokens[12:14]))
    assert torch.equal(hidden.last[3], other.states.state(LAYERS, tokens[:14]))
    assert not torch.equal(hidden.last[3], other.states.state(LAYERS, tokens[:13]))
