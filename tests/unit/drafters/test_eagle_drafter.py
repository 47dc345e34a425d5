"""Incremental EAGLE-3 serving, compared with full recomputation."""

import dataclasses
import itertools
import math
from collections.abc import Sequence
from pathlib import Path

import pytest
import torch
from paceline.common.types.messages import SessionOpen
from paceline.common.types.params import SamplingParams, VerificationMode
from paceline.drafters.hidden import checkpoint
from paceline.drafters.hidden.drafter import ContextDrafter, ServedNetwork
from paceline.drafters.hidden.eagle.backend import EagleBackend
from paceline.drafters.hidden.eagle.config import EagleConfig
from paceline.drafters.hidden.eagle.kernels import use_kernels
from paceline.drafters.hidden.eagle.network import EagleDrafter
from paceline.drafters.hidden.loading import read_projector
from paceline.drafters.hidden.vocabulary import DraftVocabulary
from paceline.drafters.interface import DraftRequest, DraftSession, FeatureDrafter, Features
from paceline.drafters.logits_processing import DraftProcessors
from paceline.engine.backends.registry import select_backend
from paceline.engine.layers.linear import DraftHead
from paceline.engine.layers.projection import Projection
from paceline.engine.sampling.sampler import Row, sample
from paceline.speculation.pricing import Prices
from torch import Tensor, nn

from tests.unit.drafters.eagle_kit import CONFIG, small_eagle
from tests.unit.drafters.hidden_kit import HIDDEN, VOCAB

GREEDY = SamplingParams(temperature=0.0, max_tokens=64, ignore_eos=True)
K = CONFIG.draft_tokens
FEATURES = torch.randn(90, HIDDEN, generator=torch.Generator().manual_seed(0)).bfloat16().float()
TOKENS = torch.randint(3, VOCAB, (91,), generator=torch.Generator().manual_seed(3)).tolist()
VARIANTS = [
    CONFIG,
    dataclasses.replace(CONFIG, norm_before_residual=True, norm_output=True),
    dataclasses.replace(CONFIG, model_type="qwen3", draft_vocab_size=VOCAB),
]


class CountingDrafter(EagleDrafter):
    """Counts the rows for which only keys and values are computed."""

    counted = 0

    def keys_values(self, tokens: Tensor, hidden: Tensor, positions: Tensor) -> tuple[Tensor, Tensor]:
        self.counted += len(tokens)
        return super().keys_values(tokens, hidden, positions)


def make_drafter(network: EagleDrafter, tokens: int = 1024) -> ContextDrafter:
    served = ServedNetwork(network, EagleBackend(network, tokens), projector="p", model_id="tiny-eagle3")
    return ContextDrafter(served, DraftProcessors(vocab_size=VOCAB, eos=(2,)), clock=lambda: 0.0)


def session(name: str = "a", *, known: int = len(TOKENS), sampling: SamplingParams = GREEDY) -> DraftSession:
    return DraftSession.opened(SessionOpen(name, 1, "r", tuple(TOKENS[:known]), 10, sampling), "eagle3")


def features(start: int, end: int, name: str = "a") -> Features:
    data = FEATURES[start:end].bfloat16().view(torch.uint8).numpy().tobytes()
    return Features(name, start, end - start, data)


def causal(layer: int, queries: Tensor, keys: Tensor, values: Tensor) -> Tensor:
    del layer
    group = queries.shape[1] // keys.shape[1]
    keys, values = keys.repeat_interleave(group, 1), values.repeat_interleave(group, 1)
    scores = torch.einsum("qhd,khd->hqk", queries, keys) * queries.shape[-1] ** -0.5
    scores = scores.masked_fill(torch.ones(scores.shape[1:]).triu(1).bool(), -torch.inf)
    return torch.einsum("hqk,khd->qhd", scores.softmax(-1), values)


def recompute_logits(network: EagleDrafter, base_len: int, drafts: Sequence[int]) -> Tensor:
    """Return the logits that follow ``drafts`` over the target's vocabulary, without a KV cache."""
    hidden = FEATURES[: base_len - 1]
    out = hidden
    for step in range(len(drafts) + 1):
        tokens = torch.tensor([*TOKENS[1:base_len], *drafts[:step]])
        out = network.forward(tokens, hidden, torch.arange(len(tokens)), causal)
        hidden = torch.cat((hidden, out[-1:]))
    full = torch.full((VOCAB,), -torch.inf)
    full[network.target_ids] = network.compute_logits(out[-1])
    return full


def greedy(network: EagleDrafter, base_len: int, count: int) -> tuple[int, ...]:
    drafts: list[int] = []
    while len(drafts) < count:
        drafts.append(int(recompute_logits(network, base_len, drafts).argmax()))
    return tuple(drafts)


@pytest.mark.parametrize("config", VARIANTS)
def test_rows_are_causal(config: EagleConfig) -> None:
    network = small_eagle(config)
    states = torch.randn(12, len(config.target_layer_ids) * HIDDEN)
    hidden = network.project(states)
    tokens, positions = torch.tensor(TOKENS[1:13]), torch.arange(12)
    rows = network.forward(tokens, hidden, positions, causal)
    assert hidden.shape == rows.shape == (12, HIDDEN)
    assert network.compute_logits(rows).shape == (12, config.draft_vocab_size)
    keys, values = network.keys_values(tokens, hidden, positions)
    assert keys.shape == values.shape == (12, config.num_key_value_heads, config.head_dim)
    tokens[7] += 1
    changed = (network.forward(tokens, hidden, positions, causal) != rows).any(1)
    assert changed.tolist() == [False] * 7 + [True] * 5
    other = network.forward(tokens, hidden + torch.arange(12)[:, None].eq(4), positions, causal)
    assert (other != rows).any(1).tolist() == [False] * 4 + [True] * 8


@pytest.mark.parametrize("config", VARIANTS)
def test_drafts_match_recomputation_after_any_acceptance(config: EagleConfig) -> None:
    network = small_eagle(config)
    drafter = make_drafter(network)
    assert isinstance(drafter, FeatureDrafter)
    assert (drafter.name, drafter.needs_features) == ("eagle3", True)
    opened = session(known=12)
    drafter.open(opened)
    at, seen = 0, set()
    for base_len in (12, 13, 17, 18, 40, 45):  # rounds that committed 1, 4, 1, 22 and 5
        drafter.feed([features(at, base_len - 1)])  # some of their tokens are not known yet
        at = base_len - 1
        opened.tokens.extend(TOKENS[len(opened.tokens) : base_len])
        [proposal] = drafter.propose([DraftRequest("a", base_len, 32)])
        assert proposal.tokens == greedy(network, base_len, K)
        assert (proposal.drafter, proposal.proposer_model_id) == ("eagle3", "tiny-eagle3")
        seen.add(proposal.tokens)
    assert drafter.propose([DraftRequest("a", 45, 32)])[0].tokens == proposal.tokens  # a repeated request
    assert len(seen) > 3


def test_nothing_is_computed_twice() -> None:
    like = small_eagle()
    network = CountingDrafter(CONFIG, like.vocabulary, like.embed_tokens.weight)
    network.load_state_dict(like.state_dict())
    network.requires_grad_(False)
    drafter = make_drafter(network)
    opened = session(known=20)
    drafter.open(opened)
    network.counted, at = 0, 0
    counts = []
    for base_len in (20, 23, 24, 30):
        drafter.feed(
            [features(at, at + 2), features(at + 2, base_len - 1)] if at == 0 else [features(at, base_len - 1)]
        )
        at = base_len - 1
        fed = network.counted
        opened.tokens.extend(TOKENS[len(opened.tokens) : base_len])
        drafter.propose([DraftRequest("a", base_len, 3)])
        counts.append((fed, network.counted))
    # A request needs all context rows but the last, which is drafting's first step. Prompt rows are computed when
    # their features arrive; later rows wait for the request, which brings their tokens.
    assert counts == [(18, 18), (18, 20), (20, 20), (20, 25)]


def test_batched_drafts_match_unbatched_ones() -> None:
    network = small_eagle()
    drafter = make_drafter(network)
    lengths = {"a": (30, 5), "b": (12, 2), "c": (61, 4)}
    for name in lengths:
        drafter.open(session(name))
    drafter.feed([features(0, length - 1, name) for name, (length, _) in lengths.items()])
    proposals = drafter.propose([DraftRequest(name, length, count) for name, (length, count) in lengths.items()])
    for proposal, (length, count) in zip(proposals, lengths.values(), strict=True):
        assert proposal.tokens == greedy(network, length, count)


def test_without_features_there_are_no_drafts() -> None:
    drafter = make_drafter(small_eagle())
    drafter.open(session())
    assert drafter.propose([DraftRequest("a", 1, 4)])[0].tokens == ()  # the context is complete but empty
    drafter.feed([features(0, 20)])
    assert drafter.propose([DraftRequest("a", 30, 4)])[0].tokens == ()
    drafter.feed([features(20, 29)])
    assert drafter.propose([DraftRequest("a", 30, 4)])[0].tokens


def test_sampling_uses_the_targets_noise_and_token_ids() -> None:
    network = small_eagle()
    sampling = dataclasses.replace(GREEDY, temperature=0.9, seed=1234)
    seen = set()
    for choice in range(6):
        drafter = make_drafter(network)
        opened = session(sampling=sampling)
        opened.choice = choice
        drafter.open(opened)
        drafter.feed([features(0, 29)])
        [proposal] = drafter.propose([DraftRequest("a", 30, 3)])
        for step, token in enumerate(proposal.tokens):
            logits = recompute_logits(network, 30, proposal.tokens[:step])
            assert token == int(sample(logits[None], [Row(sampling, 20 + step, choice)])[0])
        assert not proposal.distributions
        seen.add(proposal.tokens)
    assert len(seen) > 1


def test_rejection_mode_sends_each_tokens_distribution() -> None:
    network = small_eagle()
    drafter = make_drafter(network)
    mode = VerificationMode.REJECTION
    drafter.open(session(sampling=SamplingParams(temperature=1.0, max_tokens=64, seed=7, verification_mode=mode)))
    drafter.feed([features(0, 29)])
    [proposal] = drafter.propose([DraftRequest("a", 30, K)])
    assert len(proposal.distributions) == len(proposal.tokens) == K
    for step, (token, sent) in enumerate(zip(proposal.tokens, proposal.distributions, strict=True)):
        assert token in sent.ids
        p = recompute_logits(network, 30, proposal.tokens[:step]).double().softmax(0)
        assert math.fsum(sent.probabilities) == pytest.approx(1, abs=1e-5)
        for item, probability in zip(sent.ids, sent.probabilities, strict=True):
            assert probability == pytest.approx(float(p[item]), rel=1e-3)


@pytest.mark.parametrize("mode", VerificationMode)
def test_drafting_stops_when_a_further_token_costs_more_than_it_saves(mode: VerificationMode) -> None:
    network = small_eagle()
    served = ServedNetwork(network, EagleBackend(network, 1024), "p", "tiny-eagle3", is_stepwise=True)
    sampling = SamplingParams(1.0, seed=1, ignore_eos=True, verification_mode=mode)

    def num_drafted(prices: Prices) -> int:
        clock = itertools.count(step=K).__next__  # a second for each token
        drafter = ContextDrafter(served, DraftProcessors(vocab_size=VOCAB, eos=()), clock=clock)
        drafter.open(session(sampling=sampling))
        drafter.feed([features(0, 29)])
        [proposal] = drafter.propose([DraftRequest("a", 30, K, prices=prices)])
        drafter.close("a")
        return len(proposal.tokens)

    assert num_drafted(Prices()) == K
    assert num_drafted(Prices(token_s=0.5)) == 0
    assert 0 < num_drafted(Prices(token_s=1.8)) < K


@pytest.mark.parametrize("draft_vocab_size", [21_000, 22_000])
def test_a_shortlist_gives_the_same_drafts(draft_vocab_size: int) -> None:
    config = dataclasses.replace(CONFIG, hidden_size=512, vocab_size=22_000, draft_vocab_size=draft_vocab_size)
    vocabulary = DraftVocabulary(torch.arange(config.vocab_size)[-draft_vocab_size:], config.vocab_size)
    network = EagleDrafter(config, vocabulary, torch.randn(config.vocab_size, config.hidden_size)).eval()
    shortlisted = use_kernels(network, select_backend(network.dtype, torch.device("cpu")).backend)
    states = torch.randn(9, config.hidden_size)
    assert shortlisted(states, ()).logits.isinf().any()

    def drafts(head: DraftHead | None, sampling: SamplingParams) -> tuple[int, ...]:
        served = ServedNetwork(network, EagleBackend(network, 64, head), "p", "eagle3", is_stepwise=True)
        drafter = ContextDrafter(served, DraftProcessors(vocab_size=config.vocab_size, eos=()), clock=lambda: 0.0)
        drafter.open(session(sampling=sampling))
        drafter.feed([Features("a", 0, len(states), states.numpy().tobytes(), "float32")])
        return drafter.propose([DraftRequest("a", 1 + len(states), K)])[0].tokens

    assert drafts(shortlisted, GREEDY) == drafts(None, GREEDY)
    assert drafts(shortlisted, dataclasses.replace(GREEDY, logit_bias=((5000, 100.0),))) == (5000,) * K


def test_native_matmuls_give_the_same_drafts() -> None:
    proposals = []
    for native in (False, True):
        network = small_eagle().to(torch.bfloat16)
        if native and use_kernels(network, select_backend(network.dtype, torch.device("cpu")).backend) is None:
            pytest.skip("no native matmul kernels on this machine")
        drafter = make_drafter(network)
        for name in "ab":
            drafter.open(session(name))
        drafter.feed([features(0, 40), features(0, 20, "b")])
        proposals.append(
            [item.tokens for item in drafter.propose([DraftRequest("a", 41, 2), DraftRequest("b", 21, K)])]
        )
    assert proposals[0] == proposals[1]


@pytest.mark.parametrize("change", [{}, {"norm_before_fc": True}, {"fc_norm": True}])
def test_the_projector_matches_the_networks_projection(tmp_path: Path, change: dict[str, bool]) -> None:
    network = small_eagle(dataclasses.replace(CONFIG, **change))  # type: ignore[arg-type]  # flags
    checkpoint.save(tmp_path, network, dtype=torch.float32)
    projector = read_projector(tmp_path)
    assert projector.layers == CONFIG.target_layer_ids

    def make(weight: Tensor, bias: Tensor | None) -> nn.Module:
        del bias
        linear = nn.Linear(weight.shape[1], weight.shape[0], bias=False).requires_grad_(False)
        linear.weight.copy_(weight)
        return linear

    states = torch.randn(7, 3 * HIDDEN)
    features = Projection(projector, make, states)(states)
    torch.testing.assert_close(features, network.project(states))
