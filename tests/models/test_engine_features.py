"""Context features are stored with the KV pages, so they are shared, rolled back and evicted with them."""

import dataclasses
from collections.abc import Callable
from typing import Any

import pytest
import torch
from paceline.common.types.errors import InvalidRequest, Unsupported
from paceline.engine.fake.engine import FakeEngine, FakeOptions
from paceline.engine.fake.features import HIDDEN_SIZE
from paceline.engine.interface import HiddenStates, HiddenStatesSpec, Slice, StepPlan
from paceline.engine.kv_cache.pages import KvRequest
from paceline.engine.kv_cache.sizes import PAGE
from paceline.engine.layers.projection import Projector
from paceline.engine.torch_engine import TorchEngine
from torch import Tensor

from tests.models.engine_tiny import GREEDY, configs, greedy_slice, plan, random_tokens, tiny_engine
from tests.models.test_engine_hidden import BACKENDS, plan_with_hidden, step_hidden_states

WIDTH = 24
TOKENS = random_tokens(3, 70)


def make_projector(name: str, layers: tuple[int, ...], *, hidden: int = 48, width: int = WIDTH) -> Projector:
    generator = torch.Generator().manual_seed(len(layers))
    weight = torch.randn(width, len(layers) * hidden, generator=generator) * hidden**-0.5
    return Projector(name, layers, weight, torch.rand(width, generator=generator) + 0.5, 1e-5)


ONE_LAYER, TWO_LAYERS = make_projector("one", (0,)), make_projector("two", (-1, 1))
NO_NORM = dataclasses.replace(
    TWO_LAYERS, fingerprint="bare", norm=None
)  # like EAGLE-3, whose variants may norm the inputs
JOINT_INPUT_NORM = dataclasses.replace(NO_NORM, fingerprint="whole", input_norms=(torch.linspace(0.5, 1.5, 96),))
PER_LAYER_INPUT_NORM = dataclasses.replace(
    NO_NORM, fingerprint="parts", input_norms=JOINT_INPUT_NORM.input_norms[0].chunk(2)
)


def engine_with_projectors(dtype: torch.dtype, backend: dict[str, Any]) -> TorchEngine:
    return tiny_engine(
        configs()["llama"],
        dtype,
        projectors=(ONE_LAYER, TWO_LAYERS, NO_NORM, JOINT_INPUT_NORM, PER_LAYER_INPUT_NORM),
        **backend,
    )


def read_features(engine: TorchEngine, session: str, projector: Projector, start: int, end: int) -> Tensor:
    [data] = engine.read_features([engine.locate_features(session, projector.fingerprint, start, end)])
    assert len(data) == (end - start) * engine.info.features[projector.fingerprint]
    return torch.frombuffer(bytearray(data), dtype=engine._dtype).view(end - start, WIDTH)


def expected_features(hidden: HiddenStates, projector: Projector, columns: list[int]) -> Tensor:
    states = torch.cat([hidden.layers[:, 48 * c : 48 * (c + 1)].float() for c in columns], 1)
    if projector.input_norms:
        parts = states.chunk(len(projector.input_norms), 1)
        pairs = zip(parts, projector.input_norms, strict=True)
        states = torch.cat([rms_norm(part, norm, projector.eps) for part, norm in pairs], 1)
    rows = states @ projector.weight.to(hidden.layers.dtype).float().T
    return rows if projector.norm is None else rms_norm(rows, projector.norm, projector.eps)


def rms_norm(rows: Tensor, norm: Tensor, eps: float) -> Tensor:
    return rows * torch.rsqrt(rows.square().mean(1, keepdim=True) + eps) * norm


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("backend", BACKENDS)
def test_features_are_the_projected_hidden_states(backend: dict[str, Any], dtype: torch.dtype) -> None:
    engine = engine_with_projectors(dtype, backend)
    assert engine.reserve("a", 70)
    [hidden] = step_hidden_states(
        engine, plan_with_hidden(greedy_slice("a", 0, TOKENS), spec=HiddenStatesSpec((-1, 0, 1)))
    )
    tolerance: dict[str, Any] = (
        {"rtol": 3e-2, "atol": 5e-2} if dtype == torch.bfloat16 else {"rtol": 1e-5, "atol": 1e-5}
    )
    for projector in (ONE_LAYER, TWO_LAYERS, NO_NORM, JOINT_INPUT_NORM, PER_LAYER_INPUT_NORM):
        columns = [1] if projector is ONE_LAYER else [0, 2]
        stored = read_features(engine, "a", projector, 0, 70)
        torch.testing.assert_close(stored.float(), expected_features(hidden, projector, columns), **tolerance)
        assert torch.equal(read_features(engine, "a", projector, 11, 40), stored[11:40])


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("backend", BACKENDS)
def test_storing_features_changes_neither_logits_nor_numerics_class(
    backend: dict[str, Any], dtype: torch.dtype
) -> None:
    with_features, plain = engine_with_projectors(dtype, backend), tiny_engine(configs()["llama"], dtype, **backend)
    assert with_features.info.numerics_class == plain.info.numerics_class
    assert not plain.info.features
    step = plan(greedy_slice("a", 0, TOKENS), greedy_slice("b", 0, TOKENS[:9], samples=0))
    logits = []
    for engine in (with_features, plain):
        assert engine.reserve("a", 70)
        assert engine.reserve("b", 9)
        logits.append(engine.forward(step))
    assert torch.equal(*logits)


def test_features_are_batch_invariant() -> None:
    engine = engine_with_projectors(torch.bfloat16, {})
    for session in "abc":
        assert engine.reserve(session, 70)
    engine.forward(plan(greedy_slice("a", 0, TOKENS)))
    engine.forward(plan(greedy_slice("c", 0, TOKENS[5:30]), greedy_slice("b", 0, TOKENS[:33], samples=0)))
    engine.forward(plan(greedy_slice("b", 33, TOKENS[33:])))
    assert torch.equal(read_features(engine, "a", TWO_LAYERS, 0, 70), read_features(engine, "b", TWO_LAYERS, 0, 70))


def test_features_of_rejected_drafts_are_overwritten() -> None:
    engine = engine_with_projectors(torch.bfloat16, {})
    for session in "ab":
        assert engine.reserve(session, 30)
    engine.forward(plan(greedy_slice("a", 0, TOKENS[:20])))
    engine.forward(plan(greedy_slice("b", 0, (*TOKENS[:12], 7, 8, 9))))  # rejected drafts
    engine.forward(plan(greedy_slice("b", 12, TOKENS[12:20])))  # the tokens that replace them
    assert torch.equal(read_features(engine, "a", ONE_LAYER, 0, 20), read_features(engine, "b", ONE_LAYER, 0, 20))


def prefill(engine: TorchEngine, session: str, tokens: tuple[int, ...], start: int) -> None:
    engine.forward(plan(greedy_slice(session, start, tokens[start:], samples=1)))


def test_features_follow_prefix_cache_hits_and_evictions() -> None:
    engine = tiny_engine(configs()["llama"], torch.bfloat16, projectors=(ONE_LAYER,), kv_tokens=8 * PAGE)
    prompt = TOKENS[: 3 * PAGE + 1]
    assert engine.admit(KvRequest("a", prompt, len(prompt))) == 0
    prefill(engine, "a", prompt, 0)
    engine.publish("a", prompt, len(prompt))
    first = read_features(engine, "a", ONE_LAYER, 0, len(prompt))
    engine.free("a")
    assert engine.admit(KvRequest("b", prompt, len(prompt))) == 3 * PAGE  # prefix cache hit, so no step is needed
    assert torch.equal(read_features(engine, "b", ONE_LAYER, 0, 3 * PAGE), first[: 3 * PAGE])
    prefill(engine, "b", prompt, 3 * PAGE)
    assert torch.equal(read_features(engine, "b", ONE_LAYER, 0, len(prompt)), first)
    engine.free("b")
    other = random_tokens(9, 8 * PAGE)
    assert engine.admit(KvRequest("c", other, len(other))) == 0  # evicts every page
    prefill(engine, "c", other, 0)
    engine.free("c", keep=False)
    assert engine.admit(KvRequest("d", prompt, len(prompt))) == 0
    prefill(engine, "d", prompt, 0)
    assert torch.equal(read_features(engine, "d", ONE_LAYER, 0, len(prompt)), first)


MISSING_LAYER, WRONG_WIDTH = make_projector("far", (5,)), make_projector("narrow", (0,), hidden=47)


@pytest.mark.parametrize(
    ("wrong", "field"), [(MISSING_LAYER, "projectors: expected"), (WRONG_WIDTH, "projectors: .*48 inputs")]
)
def test_an_incompatible_projector_is_rejected(wrong: Projector, field: str) -> None:
    factories: list[Callable[[], object]] = [
        lambda: tiny_engine(configs()["llama"], projectors=(wrong,)),
        lambda: FakeEngine(projectors=(wrong,)),
    ]
    with pytest.raises(InvalidRequest, match=field):
        factories[0]()
    with pytest.raises(InvalidRequest, match="projectors"):
        factories[1]()


def test_fake_engine_features_depend_on_the_last_tokens_and_are_prefix_cached() -> None:
    fake = FakeEngine(FakeOptions(order=2), projectors=(make_projector("fake", (1, 3), hidden=HIDDEN_SIZE),))
    assert fake.info.features == {"fake": 2 * WIDTH}
    tokens = tuple(b"once upon a time, once")
    assert fake.admit(KvRequest("a", tokens, len(tokens))) == 0
    fake.step(StepPlan(0, (Slice("a", 0, tokens, 0, GREEDY, 1),)))
    fake.publish("a", tokens, len(tokens))
    fake.free("a")
    assert fake.admit(KvRequest("b", tokens, len(tokens))) == PAGE
    [data] = fake.read_features([fake.locate_features("b", "fake", 0, PAGE)])
    assert data == b"".join(fake.states.features("fake", tokens[: position + 1]) for position in range(PAGE))
    assert fake.states.features("fake", tokens[:4]) == fake.states.features("fake", tokens[18:])


def test_projectors_are_unsupported_without_access_to_hidden_states() -> None:
    with pytest.raises(Unsupported, match="hidden states of GPT2Model"):
        tiny_engine(configs()["gpt2"], projectors=(ONE_LAYER,))
