"""Serving of block drafters: contexts, batching, eviction and sampling."""

import math
from collections.abc import Sequence

import pytest
import torch
from paceline.common.types.messages import Proposal, SessionOpen
from paceline.common.types.params import SamplingParams, VerificationMode
from paceline.draft.lanes import DrafterBatch, run_batch
from paceline.drafters.hidden.attention import ContextCache
from paceline.drafters.hidden.backend import BlockRequest, ContextFeatures, DrafterBackend, DraftSteps
from paceline.drafters.hidden.config import HiddenConfig
from paceline.drafters.hidden.draft_sampler import DraftInProgress, DraftSampler
from paceline.drafters.hidden.drafter import ContextDrafter, ServedNetwork
from paceline.drafters.hidden.native_backend import NativeBackend, kernels_for
from paceline.drafters.hidden.network import HiddenDrafter
from paceline.drafters.hidden.torch_backend import TorchBlockBackend
from paceline.drafters.interface import DraftRequest, DraftSession, FeatureDrafter, Features
from paceline.drafters.logits_processing import DraftProcessors
from paceline.engine.backends.registry import select_backend
from paceline.engine.sampling.sampler import Row, sample
from torch import Tensor

from tests.unit.drafters.hidden_kit import CONFIG, HIDDEN, VOCAB, dflash, small_drafter

GREEDY = SamplingParams(temperature=0.0, max_tokens=64)
EOS = 2
K = CONFIG.draft_tokens


def noise(rows: int, seed: int = 0) -> Tensor:
    return torch.randn(rows, HIDDEN, generator=torch.Generator().manual_seed(seed))


STATES = noise(90).bfloat16()  # projected already
TOKENS = torch.randint(3, VOCAB, (91,), generator=torch.Generator().manual_seed(3)).tolist()


def bf16_network(config: HiddenConfig = CONFIG) -> HiddenDrafter:
    return small_drafter(config).to(torch.bfloat16).requires_grad_(False)


def backends(network: HiddenDrafter, tokens: int = 512) -> list[DrafterBackend]:
    kernels = kernels_for(network, select_backend(network.dtype, torch.device("cpu")).backend)
    native = [NativeBackend(network, kernels, tokens)] if kernels is not None else []
    return [TorchBlockBackend(network, tokens), *native]


def native_or_skip(network: HiddenDrafter, tokens: int = 512) -> NativeBackend:
    kernels = kernels_for(network, select_backend(network.dtype, torch.device("cpu")).backend)
    if kernels is None:
        pytest.skip("no native matmul kernels on this machine")
    return NativeBackend(network, kernels, tokens)


def make_drafter(backend: DrafterBackend, network: HiddenDrafter) -> ContextDrafter:
    served = ServedNetwork(network, backend, projector="p", model_id="tiny-dspark")
    return ContextDrafter(served, DraftProcessors(vocab_size=VOCAB, eos=(EOS,)), clock=lambda: 0.0)


def session(
    name: str = "a", *, prompt_len: int = 10, tokens: Sequence[int] = TOKENS, sampling: SamplingParams = GREEDY
) -> DraftSession:
    opening = SessionOpen(name, 1, "r", tuple(tokens), prompt_len, sampling)
    return DraftSession.opened(opening, "dspark")


def features(start: int, end: int, name: str = "a", states: Tensor = STATES) -> Features:
    data = states[start:end].contiguous().view(torch.uint8).numpy().tobytes()
    return Features(name, start, end - start, data)


def test_native_kernels_match_the_network_and_are_batch_invariant() -> None:
    network = bf16_network()
    native, plain = native_or_skip(network), TorchBlockBackend(network, 512)
    requests = [BlockRequest("a", 7, 70), BlockRequest("b", 9, 3), BlockRequest("c", 11, 0)]
    for backend in (native, plain):
        assert all(backend.reserve(name, 96) for name in "abc")
        backend.append([ContextFeatures("a", 0, STATES[:50]), ContextFeatures("b", 0, STATES[50:53])])
        backend.append([ContextFeatures("a", 50, STATES[50:70])])
    ours, theirs = native.block(requests), plain.block(requests)
    assert ours.shape == (K, 3, HIDDEN)
    error = (ours.float() - theirs.float()).square().mean().sqrt() / theirs.float().square().mean().sqrt()
    assert error < 0.02, error
    for index, request in enumerate(requests):  # earlier blocks must leave no trace
        assert torch.equal(native.block([request])[:, 0], ours[:, index])
    previous = torch.tensor([4, 5, 6])
    base = native.base(ours)
    close = {"rtol": 0.02, "atol": 0.05}
    torch.testing.assert_close(base, plain.base(ours), **close)  # type: ignore[arg-type]
    torch.testing.assert_close(native.biased(base[0], previous), plain.biased(base[0], previous), **close)  # type: ignore[arg-type]


def test_int8_weights_change_the_logits_by_rounding_only() -> None:
    network = bf16_network()
    logits = []
    for backend in (
        native_or_skip(network),
        NativeBackend(
            network, kernels_for(network, select_backend(network.dtype, torch.device("cpu")).backend), 512, int8=True
        ),
    ):
        assert backend.reserve("a", 96)
        backend.append([ContextFeatures("a", 0, STATES[:50])])
        logits.append(backend.base(backend.block([BlockRequest("a", 7, 50)])).float())
    full, quantised = logits
    assert 0 < (quantised - full).norm() / full.norm() < 0.05


def test_chunked_contexts_are_bitwise_equal_to_unchunked_ones() -> None:
    network = bf16_network()
    native = native_or_skip(network)
    assert native.reserve("whole", 96)
    assert native.reserve("grown", 96)
    native.append([ContextFeatures("whole", 0, STATES[:80])])
    at = 0
    for count in (17, 1, 3, 40, 1, 18):
        if at:
            native.block([BlockRequest("grown", 5, at)])  # the next features overwrite its rows
        native.append([ContextFeatures("grown", at, STATES[at : at + count])])
        at += count
    assert torch.equal(native.block([BlockRequest("grown", 5, 80)]), native.block([BlockRequest("whole", 5, 80)]))


@pytest.mark.parametrize("config", [CONFIG, dflash(), dflash(sample_from_anchor=True)])
def test_greedy_drafts_match_the_network(config: HiddenConfig) -> None:
    network = small_drafter(config).requires_grad_(False)
    drafter = make_drafter(TorchBlockBackend(network, 512), network)
    assert isinstance(drafter, FeatureDrafter)
    assert (drafter.name, drafter.needs_features) == (config.drafter, True)
    drafter.open(session())
    at = 0
    for base_len in (12, 13, 17, 40, 60):  # as if rounds had committed 1, 4, 23 and 20
        drafter.feed([features(at, base_len - 1)])
        at = base_len - 1
        anchors = torch.tensor([TOKENS[at]])
        cache = ContextCache()
        cache.append(*network.context_kv(STATES[:at].float(), torch.arange(at)))
        tokens, estimates = network.greedy(network.forward_cached(anchors, torch.tensor([at]), [cache]), anchors)
        [proposal] = drafter.propose([DraftRequest("a", base_len, 32)])
        drafts = tokens[0].tolist()
        if EOS in drafts:
            drafts = drafts[: drafts.index(EOS) + 1]
        assert proposal.tokens == tuple(drafts)
        assert (proposal.drafter, proposal.proposer_model_id) == (config.drafter, "tiny-dspark")
        expected = proposal.confidence[:1] * len(drafts) if estimates is None else estimates[0].tolist()
        assert len(expected) == len(drafts)  # without a head, all have the session's acceptance rate
        assert proposal.confidence == pytest.approx(expected, rel=1e-4)


def test_both_backends_agree_and_respect_the_draft_length() -> None:
    network = bf16_network()
    proposals: list[list[Proposal]] = []
    for backend in backends(network):
        drafter = make_drafter(backend, network)
        for name in "ab":
            drafter.open(session(name))
        drafter.feed([features(0, 40), features(0, 20, "b"), features(20, 30, "b"), features(40, 60)])
        proposals.append(drafter.propose([DraftRequest("a", 61, 2), DraftRequest("b", 31, 1)]))
    for found in proposals:
        assert [len(item.tokens) for item in found] == [2, 1]
        assert [item.tokens for item in found] == [item.tokens for item in proposals[0]]


def test_a_request_with_an_incomplete_context_gets_an_empty_proposal() -> None:
    network = small_drafter().requires_grad_(False)
    drafter = make_drafter(TorchBlockBackend(network, 512), network)
    drafter.open(session())
    drafter.feed([features(0, 20)])
    assert drafter.propose([DraftRequest("a", 30, 4)])[0].tokens == ()  # features are late
    drafter.feed([features(25, 29)])  # … and some were lost
    assert drafter.length("a") == 20
    drafter.feed([features(20, 29), features(0, 20, "unknown")])
    assert drafter.propose([DraftRequest("a", 30, 4)])[0].tokens
    assert drafter.propose([DraftRequest("a", 29, 4)])[0].tokens == ()  # a stale request
    drafter.open(session())  # a new lease may have different tokens
    assert drafter.length("a") == 0


def test_sampling_uses_the_targets_noise_and_token_ids() -> None:
    network = small_drafter().requires_grad_(False)
    sampling = SamplingParams(temperature=0.9, seed=1234, max_tokens=64, ignore_eos=True)
    seen = set()
    for choice in range(8):
        drafter = make_drafter(TorchBlockBackend(network, 512), network)
        opened = session(sampling=sampling)
        opened.choice = choice
        drafter.open(opened)
        drafter.feed([features(0, 29)])
        [proposal] = drafter.propose([DraftRequest("a", 30, 2)])
        first = _target_logits(network, 30, ())
        assert proposal.tokens[0] == int(sample(first[None], [Row(sampling, 20, choice)])[0])
        second = _target_logits(network, 30, proposal.tokens[:1])
        assert proposal.tokens[1] == int(sample(second[None], [Row(sampling, 21, choice)])[0])
        assert not proposal.distributions
        seen.add(proposal.tokens)
    assert len(seen) > 1


def _target_logits(network: HiddenDrafter, base_len: int, drafts: tuple[int, ...]) -> Tensor:
    """Return the next draft token's logits over the target's vocabulary."""
    cache = ContextCache()
    cache.append(*network.context_kv(STATES[: base_len - 1].float(), torch.arange(base_len - 1)))
    anchors = torch.tensor([TOKENS[base_len - 1]])
    rows = network.forward_cached(anchors, torch.tensor([base_len - 1]), [cache])
    previous = torch.tensor([drafts[-1] if drafts else TOKENS[base_len - 1]])
    full = torch.full((VOCAB,), -torch.inf)
    full[network.target_ids] = network.add_markov_bias(network.compute_logits(rows[:, len(drafts)]), previous)[0]
    return full


def test_logit_bias_applies_to_drafts() -> None:
    network = small_drafter().requires_grad_(False)
    likeliest = int(_target_logits(network, 30, ()).argmax())
    drafter = make_drafter(TorchBlockBackend(network, 512), network)
    drafter.open(session(sampling=SamplingParams(temperature=0.0, max_tokens=64, logit_bias=((likeliest, -100.0),))))
    drafter.feed([features(0, 29)])
    [proposal] = drafter.propose([DraftRequest("a", 30, 4)])
    left = _target_logits(network, 30, ())
    left[likeliest] -= 100
    assert proposal.tokens[0] == int(left.argmax())
    assert likeliest not in proposal.tokens


def test_drafting_stops_at_a_stop_token_except_in_rejection_mode() -> None:
    network = small_drafter().requires_grad_(False)
    first = int(_target_logits(network, 30, ()).argmax())
    plain = SamplingParams(temperature=0.0, max_tokens=64, stop_token_ids=(first,))
    sharp = SamplingParams(
        temperature=1e-3, max_tokens=64, stop_token_ids=(first,), verification_mode=VerificationMode.REJECTION
    )
    lengths = []
    for sampling in (plain, sharp):
        drafter = make_drafter(TorchBlockBackend(network, 512), network)
        drafter.open(session(sampling=sampling))
        drafter.feed([features(0, 29)])
        [proposal] = drafter.propose([DraftRequest("a", 30, K)])
        assert proposal.tokens[0] == first
        lengths.append(len(proposal.tokens))
    assert lengths == [1, K]


def test_rejection_mode_sends_each_tokens_distribution() -> None:
    network = small_drafter().requires_grad_(False)
    sampling = SamplingParams(temperature=1.0, max_tokens=64, seed=7, verification_mode=VerificationMode.REJECTION)
    drafter = make_drafter(TorchBlockBackend(network, 512), network)
    drafter.open(session(sampling=sampling))
    drafter.feed([features(0, 29)])
    [proposal] = drafter.propose([DraftRequest("a", 30, K)])
    assert len(proposal.distributions) == len(proposal.tokens) == K
    for step, (token, sent) in enumerate(zip(proposal.tokens, proposal.distributions, strict=True)):
        assert token in sent.ids
        p = _target_logits(network, 30, proposal.tokens[:step]).double().softmax(0)
        assert math.fsum(sent.probabilities) == pytest.approx(1, abs=1e-5)
        for index, item in enumerate(sent.ids):
            assert sent.probabilities[index] == pytest.approx(float(p[item]), rel=1e-3)


def test_evicted_contexts_are_reported() -> None:
    network = small_drafter().requires_grad_(False)
    drafter = make_drafter(TorchBlockBackend(network, 128), network)
    for name in "abc":
        drafter.open(session(name))
    drafter.feed([features(0, 29, "a"), features(0, 29, "b")])
    assert drafter.propose([DraftRequest("a", 30, 1)])[0].tokens
    drafter.feed([features(0, 29, "c")])  # b is the least recently used
    assert drafter.take_evicted() == {"b"}
    assert not drafter.take_evicted()
    proposals = drafter.propose([DraftRequest(name, 30, 1) for name in "abc"])
    assert [proposal.tokens != () for proposal in proposals] == [True, False, True]
    drafter.feed([features(0, 29, "b")])
    assert drafter.take_evicted() == {"a"}
    drafter.close("b")
    drafter.open(session("d", prompt_len=1, tokens=TOKENS * 3))
    drafter.feed([features(0, 90, "d")])  # fills the cache, evicting all others
    assert drafter.take_evicted() == {"c"}
    drafter.feed([features(90, 180, "d", states=STATES.repeat(2, 1))])  # exceeds the whole cache
    assert drafter.length("d") == 0
    assert drafter.take_evicted() == {"d"}


def test_an_insufficient_time_budget_gives_no_drafts() -> None:
    network = small_drafter().requires_grad_(False)
    served = ServedNetwork(network, TorchBlockBackend(network, 512), projector="p", model_id="m")
    times = iter(range(10**6))
    drafter = ContextDrafter(served, DraftProcessors(vocab_size=VOCAB, eos=(EOS,)), clock=lambda: float(next(times)))
    drafter.open(session())  # a pass takes a second by this clock
    drafter.feed([features(0, 29)])
    assert drafter.propose([DraftRequest("a", 30, 4, budget_s=0.01)])[0].tokens == ()
    assert drafter.propose([DraftRequest("a", 30, 4, budget_s=30.0)])[0].tokens


@pytest.mark.parametrize("broken", ["a session", "the drafter"])
def test_a_failing_session_does_not_affect_the_others(broken: str, monkeypatch: pytest.MonkeyPatch) -> None:
    network = small_drafter().requires_grad_(False)
    backend = TorchBlockBackend(network, 512)
    drafter, names = make_drafter(backend, network), ("a", "b", "bad", "c")
    requests = tuple(DraftRequest(name, 30, 4) for name in names)
    for name in names:
        drafter.open(session(name=name))
        drafter.feed([features(0, 29, name)])
    whole, begin = drafter.propose(requests), backend.begin

    def breaking(batch_requests: Sequence[BlockRequest]) -> DraftSteps:
        if broken == "the drafter" or any(request.session_id == "bad" for request in batch_requests):
            raise IndexError("a bad index")
        return begin(batch_requests)

    monkeypatch.setattr(backend, "begin", breaking)
    batch = DrafterBatch(drafter, (), (), (), requests, (), (), drafter)
    if broken == "the drafter":
        with pytest.raises(IndexError):
            run_batch(batch, lambda: 0.0)
        return
    outcome = run_batch(batch, lambda: 0.0)
    assert outcome.proposals == (*whole[:2], Proposal((), drafter.name, drafter.model_id), whole[3])
    assert outcome.failed.keys() == {"bad"}


@pytest.mark.parametrize("config", [CONFIG, dflash(), dflash(sample_from_anchor=True)])
def test_the_fused_pass_matches_the_general_sampler(config):
    network = bf16_network(config)
    native = native_or_skip(network)
    cases = [("a", 70, GREEDY), ("b", 14, SamplingParams(temperature=1.5, top_k=20, seed=2**35))]
    for name, length, _ in cases:
        assert native.reserve(name, 96)
        native.append([ContextFeatures(name, 0, STATES[:length])])
    fused, general = (
        [
            DraftInProgress(session(name, sampling=sampling), length + 1, config.draft_tokens, frozenset(), None)
            for name, length, sampling in cases
        ]
        for _ in range(2)
    )
    blocks = native.begin([BlockRequest(name, TOKENS[length], length) for name, length, _ in cases])
    expected = DraftSampler(network.target_ids, VOCAB).sample_drafts(blocks, general)
    assert native.fused.draft(fused) == [pytest.approx(item, abs=0.01) for item in expected]
    assert [item.drafts for item in fused] == [item.drafts for item in general]
