"""Fault isolation: when one session in a step fails, the others' results and KV cache stay bitwise unchanged."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import pytest
import torch
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.params import SamplingParams
from paceline.engine import isolation
from paceline.engine.interface import SliceResult, StepPlan
from paceline.engine.prepare import TorchOptions
from paceline.engine.sampling.sampler import NO_TOKEN
from paceline.engine.torch_engine import TorchEngine
from torch import Tensor

from tests.models.engine_tiny import VOCAB, configs, greedy_slice, plan, random_tokens, tiny_engine, tiny_model

POISON = VOCAB - 1  # a token that only the poisoned session has
NAMES = ("a", "b", "c", "d", "e")
ENGINES: dict[str, dict[str, Any]] = {"kernels": {}, "torch": {"native": False}}


@dataclass(frozen=True)
class RaisingProcessor:
    """A logits processor that raises."""

    def apply(self, logits: Tensor) -> Tensor:
        raise ZeroDivisionError("options")


def tokens(name: str, length: int) -> tuple[int, ...]:
    return tuple(token % POISON for token in random_tokens(ord(name), length))


def make_step(start: int, width: int, sampling: SamplingParams, names: Sequence[str] = NAMES) -> StepPlan:
    """Build a step that advances each session by ``width`` tokens and samples every row."""
    return plan(
        *(replace(greedy_slice(name, start, tokens(name, start + width)[start:]), sampling=sampling) for name in names)
    )


def poisoned(step: StepPlan, **changes: Any) -> StepPlan:
    """Apply ``changes`` to the slice of session "c"."""
    slices = [
        replace(step_slice, **changes) if step_slice.session_id == "c" else step_slice for step_slice in step.slices
    ]
    return replace(step, slices=tuple(slices))


def break_weights(engine: TorchEngine, monkeypatch: pytest.MonkeyPatch) -> None:
    """Set the embedding of the POISON token to NaN."""
    with torch.no_grad():
        engine._model.get_input_embeddings().weight[POISON] = torch.nan


def break_forward(engine: TorchEngine, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a forward pass that contains the POISON token raise after it has written the KV cache."""
    logits = engine._logits

    def raising(batch: Any, tapped: Any = None) -> Tensor:
        output = logits(batch, tapped)
        if bool((batch.input_ids == POISON).any()):
            raise IndexError("a bad index")
        return output

    monkeypatch.setattr(engine, "_logits", raising)


def no_fault(engine: TorchEngine, monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave the engine intact, for faults that are in the slice."""


WIDTH = 4
POISONED_TOKENS = (1, POISON, 3, 4)
FAULTS: dict[str, tuple[Callable[[TorchEngine, pytest.MonkeyPatch], None], dict[str, Any]]] = {
    "NaN logits": (break_weights, {"tokens": POISONED_TOKENS}),
    "a forward pass that raises": (break_forward, {"tokens": POISONED_TOKENS}),
    "a token outside the vocabulary": (no_fault, {"tokens": (1, 2**31, 3, 4)}),
    "a start beyond the computed tokens": (no_fault, {"start": 29}),
    "a logits processor that raises": (no_fault, {"logits_processors": (RaisingProcessor(),) * WIDTH}),
    "a choice index out of range": (no_fault, {"choice": 2**70}),
    "a prompt token that can't be scored": (no_fault, {"samples": 1, "scored": (2**31,)}),
}


def run_step(engine: TorchEngine, step: StepPlan) -> dict[str, SliceResult]:
    by_slice = isolation.step(engine, step).by_slice()
    return {step_slice.session_id: result for step_slice, result in zip(step.slices, by_slice, strict=True)}


@pytest.mark.parametrize("backend", ENGINES)
@pytest.mark.parametrize("fault", FAULTS)
def test_a_failing_session_does_not_affect_the_rest_of_the_batch(
    backend: str, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    inject_fault, changes = FAULTS[fault]
    engine = tiny_engine(configs()["llama"], kv_tokens=1024, **ENGINES[backend])
    sampling = SamplingParams(temperature=0.9, seed=5, logprobs=3)
    others = [name for name in NAMES if name != "c"]
    for name in (*NAMES, *(f"{name} alone" for name in others)):
        assert engine.reserve(name, 64)

    def run_without_poisoned(step: StepPlan) -> dict[str, SliceResult]:
        """Run the step without session "c", on separate reference sessions."""
        rest = [item for item in step.slices if item.session_id != "c"]
        slices = [replace(item, session_id=f"{item.session_id} alone") for item in rest]
        return {name.removesuffix(" alone"): item for name, item in run_step(engine, plan(*slices)).items()}

    before = make_step(0, 20, sampling)
    assert {name: item for name, item in run_step(engine, before).items() if name != "c"} == run_without_poisoned(
        before
    )
    inject_fault(engine, monkeypatch)
    broken = make_step(20, WIDTH, sampling)
    outcomes = run_step(engine, poisoned(broken, **changes))
    assert outcomes["c"].error is not None
    assert NO_TOKEN in outcomes["c"].samples
    assert {name: outcomes[name] for name in others} == run_without_poisoned(broken)
    engine.free("c", keep=False)
    assert engine.reserve("new", 64)
    after = make_step(24, 9, sampling, others)  # reads the KV entries that the failed step wrote
    fresh = replace(greedy_slice("new", 0, tokens("n", 9)), sampling=sampling)
    together = run_step(engine, replace(after, slices=(*after.slices, fresh)))
    assert {name: together[name] for name in others} == run_without_poisoned(after)
    assert together["new"].error is None
    engine.check_integrity()


@pytest.mark.parametrize("backend", ENGINES)
def test_a_broken_engine_raises_instead_of_blaming_a_session(backend: str) -> None:
    engine = tiny_engine(configs()["llama"], kv_tokens=1024, **ENGINES[backend])
    assert engine.reserve("a", 8)
    engine.check()
    with torch.no_grad():
        for weight in engine._model.parameters():
            weight.fill_(torch.nan)
    with pytest.raises(FloatingPointError, match="NaN"):
        engine.check()
    with pytest.raises(FloatingPointError, match="NaN"):
        isolation.step(engine, plan(greedy_slice("a", 0, (1, 2))))


@pytest.mark.parametrize("deterministic", [True, False])
def test_a_model_whose_every_row_is_nan_does_not_start(deterministic: bool) -> None:
    model = tiny_model(configs()["llama"], torch.float32)
    with torch.no_grad():
        model.lm_head.weight.fill_(torch.nan)
    options = TorchOptions(kv_tokens=1024, deterministic=deterministic)
    refusal = pytest.raises(InvalidRequest, match="finite") if deterministic else pytest.raises(FloatingPointError)
    with refusal:
        TorchEngine(model, model_id="nan", fingerprint="nan", options=options).cost_curve()


def test_a_failed_row_leaves_the_other_rows_of_its_slice_valid() -> None:
    """Rows before the failed one stay valid, so a bad draft cannot fail a request."""
    engine = tiny_engine(configs()["llama"], kv_tokens=1024)
    assert engine.reserve("a", 8)
    logits_processors: Any = (None, RaisingProcessor(), None)
    step = plan(replace(greedy_slice("a", 0, (1, 2, 3)), logits_processors=logits_processors))
    (result,) = isolation.step(engine, step).by_slice()
    expected = run_step(engine, plan(greedy_slice("a", 0, (1, 2, 3))))["a"].samples
    assert result.samples == (expected[0], NO_TOKEN, expected[2])
    assert isinstance(result.error, ZeroDivisionError)
