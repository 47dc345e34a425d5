"""Sampling and hidden-state drafters work on any device."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import pytest
import torch
from paceline.common.types.messages import Draft, Proposal, SparseDistribution
from paceline.common.types.params import SamplingParams, VerificationMode
from paceline.drafters.hidden.drafter import ContextDrafter, ServedNetwork
from paceline.drafters.hidden.eagle.backend import EagleBackend
from paceline.drafters.hidden.loading import serve_on_gpu
from paceline.drafters.hidden.torch_backend import TorchBlockBackend
from paceline.drafters.interface import DraftRequest, Features
from paceline.drafters.logits_processing import DraftProcessors
from paceline.engine import step_output
from paceline.engine.interface import Slice, StepPlan
from paceline.engine.sampling.batch_sampler import draw
from paceline.engine.sampling.logits_processors import make_logits_processor
from paceline.engine.sampling.logprobs import compute_logprobs
from paceline.engine.sampling.sampler import Row, probabilities, processed_logits, sample
from torch import Tensor

from tests.support.fake_device import CPU, FAKE_DEVICE, FakeDeviceMode
from tests.unit.draft.draft_kit import session
from tests.unit.drafters.eagle_kit import small_eagle
from tests.unit.drafters.hidden_kit import HIDDEN, assert_same_proposals, dflash, small_drafter
from tests.unit.drafters.hidden_kit import VOCAB as DRAFTED

MIXED: dict[str, Callable[[Tensor, Tensor], object]] = {
    "a sum": lambda here, there: here + there,
    "a sum in position": lambda here, there: there.add_(here),
    "an index": lambda here, there: here[there],
    "an index to write at": lambda here, there: here.__setitem__(there, 0),
    "an assigned value": lambda here, there: there.__setitem__(there, here),
    "a concatenation": lambda here, there: torch.cat([here, there]),
    "a scalar from another device": lambda here, there: here + there[0],
}


@pytest.mark.parametrize("name", MIXED)
def test_simulated_device_detects_mixed_devices(name: str) -> None:
    with FakeDeviceMode(), pytest.raises(RuntimeError, match="same device"):
        MIXED[name](torch.arange(3), torch.arange(3, device=FAKE_DEVICE))


def test_simulated_device_allows_what_torch_allows() -> None:
    with FakeDeviceMode():
        here, there = torch.arange(3), torch.arange(3).to(FAKE_DEVICE)
        values, indices = (there + here[1]).topk(2)
        for result in (there[here], there[1:], *there, values, indices, torch.where(there > 1, there, 0)):
            assert result.device == FAKE_DEVICE
        assert (there.cpu() + here).tolist() == [0, 2, 4]
        assert there.to(torch.float32).to("cpu", torch.int64).device.type == "cpu"


WAITING: dict[str, Callable[[Tensor], object]] = {
    "a list": lambda there: there.tolist(),
    "a copy to the host": lambda there: there.cpu(),
    "a condition": lambda there: bool(there[0]),
    "a mask": lambda there: there[there > 1],
    "a host index": lambda there: there[[0, 1]],
    "nonzero": lambda there: there.nonzero(),
    "a blocking upload": lambda there: torch.tensor([1], device=there.device),
}


@pytest.mark.parametrize("name", WAITING)
def test_simulated_device_counts_synchronisations(name: str) -> None:
    with FakeDeviceMode() as mode:
        there = torch.arange(3).to(FAKE_DEVICE, non_blocking=True)
        there = there[there.argsort()].float() + torch.ones(3, device=FAKE_DEVICE)
        assert not mode.synchronisations
        WAITING[name](there)
    assert len(mode.synchronisations) == 1


GREEDY, OPEN = SamplingParams(temperature=0), SamplingParams(seed=1)
TRUNCATED = SamplingParams(seed=2, temperature=0.7, top_k=40, top_p=0.9, min_p=0.01)
VOCAB = 300


class EvenTokens:
    """A grammar."""

    def allowed(self, following: Sequence[int]) -> Tensor:
        return torch.arange(VOCAB) % 2 == 0

    def num_valid_tokens(self, drafts: Sequence[int]) -> int:
        return len(drafts)

    def forced(self, following: Sequence[int]) -> tuple[int, ...]:
        return ()

    def commit(self, tokens: Sequence[int]) -> None:
        pass


def _step() -> tuple[Tensor, list[Row]]:
    """Return logits and one row of every kind: plain, processed, proposing, verifying and relaxed."""
    shaping = SamplingParams(
        seed=3, top_p=0.8, repetition_penalty=1.3, frequency_penalty=0.2, logit_bias=((5, 2.0),), bad_words=((7,),)
    )
    processed_logits = make_logits_processor(
        shaping, [1, 2, 3], prompt_len=2, vocab_size=VOCAB, eos=(9,), grammar=EvenTokens()
    )
    assert processed_logits is not None
    sent = SparseDistribution((4, 900), (0.5, 0.5))
    rows = [Row(params, 5) for params in (GREEDY, OPEN, TRUNCATED)]
    rows += [Row(shaping, 5, 0, processed_logits.row((4, 6)))]
    rows += [Row(params, position, proposes=True) for position, params in enumerate((OPEN, TRUNCATED))]
    rows += [Row(params, position, draft=Draft(4, sent)) for params in (OPEN, TRUNCATED) for position in range(4)]
    rows += [Row(replace(params, relaxed_acceptance=1e-3), 5, draft=Draft(4)) for params in (GREEDY, OPEN, TRUNCATED)]
    logits = 2 * torch.randn(len(rows), VOCAB, generator=torch.Generator().manual_seed(0))
    return logits, rows


def _drawn(logits: Tensor, rows: list[Row]) -> object:
    return draw(logits, rows)


def _sampled(logits: Tensor, rows: list[Row]) -> object:
    return [sample(logits[:count], rows[:count]).tolist() for count in range(1, 5)]


def _distributions(logits: Tensor, rows: list[Row]) -> object:
    processed = [processed_logits(row_logits, row) for row_logits, row in zip(logits, rows, strict=True)]
    return [probabilities(row_logits, row.params).tolist() for row_logits, row in zip(processed, rows, strict=True)]


def _scored(logits: Tensor, rows: list[Row]) -> object:
    return [compute_logprobs(row_logits, 4, 20) for row_logits in logits]


def _a_step(logits: Tensor, rows: list[Row]) -> object:
    """Sample as an engine step does, with prompt logprobs."""
    piece = Slice("s", 0, (1, 2, 3), 1, TRUNCATED, 3, logprobs=2, scored=(2, 3), prompt_logprobs=4)
    return step_output.draw(StepPlan(1, (piece,)), logits[:3])


@pytest.mark.parametrize("compute", [_drawn, _sampled, _distributions, _scored, _a_step])
def test_sampling_is_the_same_on_any_device(compute: Callable[[Tensor, list[Row]], object]) -> None:
    logits, rows = _step()
    expected = compute(logits, rows)
    with FakeDeviceMode():
        assert compute(logits.to(FAKE_DEVICE), rows) == expected


BACKENDS: dict[str, Any] = {
    "dspark": (small_drafter, TorchBlockBackend),
    "dflash": (lambda: small_drafter(dflash()), TorchBlockBackend),
    "eagle3": (small_eagle, EagleBackend),
}


PLAIN_MODES = {"a": GREEDY, "b": TRUNCATED, "c": OPEN}
ALL_MODES = {"r": replace(OPEN, verification_mode=VerificationMode.REJECTION), **PLAIN_MODES}


def _drafter(kind: str, device: torch.device, *, graphs: bool = False) -> ContextDrafter:
    make, cpu_backend = BACKENDS[kind]
    network = make().requires_grad_(False).to(device)
    backend, sampler = cpu_backend(network, 512), None
    if device != CPU:  # these graphs run their Python code again, so the device of every buffer is checked
        backend, sampler = serve_on_gpu(network, 512, (lambda run: run) if graphs else None, max_sessions=1)
    served = ServedNetwork(network, backend, projector="p", model_id="m", step_sampler=sampler)
    return ContextDrafter(served, DraftProcessors(vocab_size=DRAFTED, eos=(2,)), clock=lambda: 0.0)


def _proposals(drafter: ContextDrafter, modes: dict[str, SamplingParams]) -> list[Proposal]:
    """Draft two rounds, with different lengths, while the contexts grow."""
    for name, params in modes.items():
        drafter.open(session(name, range(3, 33), prompt_len=10, sampling=replace(params, max_tokens=64)))
    out: list[Proposal] = []
    for start, end in ((0, 12), (12, 29)):
        data = torch.randn(end - start, HIDDEN, generator=torch.Generator().manual_seed(start)).view(torch.uint8)
        drafter.feed([Features(name, start, end - start, bytes(data.flatten().tolist()), "float32") for name in modes])
        out += drafter.propose([DraftRequest(name, end + 1, 4 - index % 3) for index, name in enumerate(modes)])
    return out


@pytest.mark.parametrize("modes", [PLAIN_MODES, ALL_MODES])
@pytest.mark.parametrize("kind", BACKENDS)
def test_drafts_are_the_same_on_any_device(kind: str, modes: dict[str, SamplingParams]) -> None:
    expected = _proposals(_drafter(kind, CPU), modes)
    assert all(proposal.tokens for proposal in expected)
    with FakeDeviceMode():
        assert_same_proposals(_proposals(_drafter(kind, FAKE_DEVICE), modes), expected)


@pytest.mark.parametrize("kind", BACKENDS)
def test_a_round_of_a_hidden_state_drafter_waits_for_the_device_once(
    kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    with FakeDeviceMode() as mode:
        drafter = _drafter(kind, FAKE_DEVICE, graphs=True)
        assert "without CUDA graphs" not in caplog.text
        assert "tolist" in mode.synchronisations  # the profile times the work, not only its launch
        mode.synchronisations.clear()
        assert all(proposal.tokens for proposal in _proposals(drafter, PLAIN_MODES))
        assert all(proposal.tokens for proposal in _proposals(drafter, {"b": TRUNCATED}))  # fits the graphs
    assert mode.synchronisations == ["tolist"] * 4
