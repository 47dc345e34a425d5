"""Real engines: whatever goes wrong for one session of a step, the others' results and KV state keep their bits."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import pytest
import torch
from paceline.engine import isolation
from paceline.engine.interface import SliceResult, StepPlan
from paceline.engine.prepare import TorchOptions
from paceline.engine.torch_engine import TorchEngine
from paceline.sampling.sampler import NO_TOKEN
from paceline.types.errors import Unsupported
from paceline.types.params import SamplingParams
from torch import Tensor

from tests.congruence.engine_tiny import VOCAB, configs, piece, plan, tiny_engine, tiny_model, tokens_of

POISON = VOCAB - 1  # a token that only the poisoned session has
NAMES = ("a", "b", "c", "d", "e")
ENGINES: dict[str, dict[str, Any]] = {"kernels": {}, "torch": {"native": False}}


@dataclass(frozen=True)
class Raising:
    """Options whose arithmetic fails."""

    def apply(self, logits: Tensor) -> Tensor:
        raise ZeroDivisionError("options")


def tokens(name: str, length: int) -> tuple[int, ...]:
    return tuple(token % POISON for token in tokens_of(ord(name), length))


def step_of(starts: int, width: int, sampled: SamplingParams, names: Sequence[str] = NAMES) -> StepPlan:
    """Each session goes on by ``width`` of its tokens, all rows sampled."""
    return plan(
        *(replace(piece(name, starts, tokens(name, starts + width)[starts:]), sampling=sampled) for name in names)
    )


def poisoned(step: StepPlan, **changes: Any) -> StepPlan:
    """The third session with something else in its slice."""
    slices = [replace(each, **changes) if each.session_id == "c" else each for each in step.slices]
    return replace(step, slices=tuple(slices))


def break_weights(engine: TorchEngine, monkeypatch: pytest.MonkeyPatch) -> None:
    """The embedding of one token is no number."""
    with torch.no_grad():
        engine._model.get_input_embeddings().weight[POISON] = torch.nan


def break_pass(engine: TorchEngine, monkeypatch: pytest.MonkeyPatch) -> None:
    """The forward pass raises once all KV state is written, where that token is."""
    logits = engine._logits

    def raising(batch: Any, tapped: Any = None) -> Tensor:
        found = logits(batch, tapped)
        if bool((batch.input_ids == POISON).any()):
            raise IndexError("a bad index")
        return found

    monkeypatch.setattr(engine, "_logits", raising)


def leave(engine: TorchEngine, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing is wrong with the engine."""


WIDTH = 4
WRONG = (1, POISON, 3, 4)
KINDS: dict[str, tuple[Callable[[TorchEngine, pytest.MonkeyPatch], None], dict[str, Any]]] = {
    "logits that are no numbers": (break_weights, {"tokens": WRONG}),
    "a forward pass that raises": (break_pass, {"tokens": WRONG}),
    "a token the model doesn't have": (leave, {"tokens": (1, 2**31, 3, 4)}),
    "a start beyond what it holds": (leave, {"start": 29}),
    "options whose arithmetic raises": (leave, {"logits_processors": (Raising(),) * WIDTH}),
    "a choice that no noise has": (leave, {"choice": 2**70}),
    "a prompt token that can't be scored": (leave, {"samples": 1, "scored": (2**31,)}),
}


def results(engine: TorchEngine, step: StepPlan) -> dict[str, SliceResult]:
    found = isolation.step(engine, step).by_slice()
    return {piece.session_id: each for piece, each in zip(step.slices, found, strict=True)}


@pytest.mark.parametrize("by", ENGINES)
@pytest.mark.parametrize("kind", KINDS)
def test_a_session_that_breaks_a_step_breaks_no_bit_of_another(
    by: str, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    break_it, changes = KINDS[kind]
    engine = tiny_engine(configs()["llama"], kv_tokens=1024, **ENGINES[by])
    sampled = SamplingParams(temperature=0.9, seed=5, logprobs=3)
    others = [name for name in NAMES if name != "c"]
    for name in (*NAMES, *(f"{name} alone" for name in others)):
        assert engine.reserve(name, 64)

    def alone(step: StepPlan) -> dict[str, SliceResult]:
        """The same without the third session, by sessions of other names."""
        rest = [each for each in step.slices if each.session_id != "c"]
        slices = [replace(each, session_id=f"{each.session_id} alone") for each in rest]
        return {name.removesuffix(" alone"): each for name, each in results(engine, plan(*slices)).items()}

    before = step_of(0, 20, sampled)
    assert {name: each for name, each in results(engine, before).items() if name != "c"} == alone(before)
    break_it(engine, monkeypatch)
    broken = step_of(20, WIDTH, sampled)
    found = results(engine, poisoned(broken, **changes))
    assert found["c"].error is not None
    assert NO_TOKEN in found["c"].samples
    assert {name: found[name] for name in others} == alone(broken)
    engine.free("c", keep=False)
    assert engine.reserve("new", 64)
    after = step_of(24, 9, sampled, others)  # what the broken step wrote is read here
    fresh = replace(piece("new", 0, tokens("n", 9)), sampling=sampled)
    together = results(engine, replace(after, slices=(*after.slices, fresh)))
    assert {name: together[name] for name in others} == alone(after)
    assert together["new"].error is None
    engine.check_integrity()


@pytest.mark.parametrize("by", ENGINES)
def test_an_engine_that_is_broken_is_nobodys_fault(by: str) -> None:
    engine = tiny_engine(configs()["llama"], kv_tokens=1024, **ENGINES[by])
    assert engine.reserve("a", 8)
    engine.check()
    with torch.no_grad():
        for weight in engine._model.parameters():
            weight.fill_(torch.nan)
    with pytest.raises(FloatingPointError, match="NaN"):
        engine.check()
    with pytest.raises(FloatingPointError, match="NaN"):
        isolation.step(engine, plan(piece("a", 0, (1, 2))))


@pytest.mark.parametrize("deterministic", [True, False])
def test_a_model_whose_every_row_is_nan_does_not_start(deterministic: bool) -> None:
    model = tiny_model(configs()["llama"], torch.float32)
    with torch.no_grad():
        model.lm_head.weight.fill_(torch.nan)
    options = TorchOptions(kv_tokens=1024, deterministic=deterministic)
    with pytest.raises((FloatingPointError, Unsupported)):
        TorchEngine(model, model_id="nan", fingerprint="nan", options=options).cost_curve()


def test_what_follows_a_wrong_draft_is_of_no_interest() -> None:
    """Rows before one that fails are as good as ever: a draft can't end an answer."""
    engine = tiny_engine(configs()["llama"], kv_tokens=1024)
    assert engine.reserve("a", 8)
    logits_processors: Any = (None, Raising(), None)
    step = plan(replace(piece("a", 0, (1, 2, 3)), logits_processors=logits_processors))
    (found,) = isolation.step(engine, step).by_slice()
    whole = results(engine, plan(piece("a", 0, (1, 2, 3))))["a"].samples
    assert found.samples == (whole[0], NO_TOKEN, whole[2])
    assert isinstance(found.error, ZeroDivisionError)
