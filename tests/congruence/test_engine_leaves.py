"""A leaf of a tree draft is computed, sampled and cached exactly as the end of a chain is."""

from dataclasses import replace

import pytest
import torch
from paceline.engine.interface import RUNNERS_UP, DraftSequence, Slice
from paceline.engine.layers.projection import Projector
from paceline.types.messages import Leaf
from paceline.types.params import SamplingParams

from tests.congruence.engine_tiny import GREEDY, VOCAB, configs, plan, random_tokens, tiny_engine

pytestmark = pytest.mark.multithreaded

SAMPLED = SamplingParams(temperature=0.3, seed=5)  # low, since the general step looks only at the highest logits


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("arch", configs())
def test_leaves_have_the_logits_of_chains_and_disturb_nothing(arch, dtype):
    engine = tiny_engine(configs()[arch], dtype)
    for name in ("tree", "other", "chain"):
        assert engine.reserve(name, 220)

    def chain(tokens, samples):
        return engine.forward(plan(Slice("chain", 0, tokens, samples, GREEDY, 1)))

    leaves = (Leaf(4, 7, 0.1), Leaf(0, 8, 0.1), Leaf(4, 9, 0.1), Leaf(9, 10, 0.1))
    for length in (11, 68, 190):  # the drafts cross a page, an attention block and the sliding window
        text, other = random_tokens(length, length), random_tokens(0, 20)
        logits = engine.forward(
            plan(
                Slice("tree", 0, text, 11, GREEDY, 1, leaves=leaves),
                Slice("other", 0, other, 2, GREEDY, 1, leaves=leaves[1:2]),
            )
        )
        ends = [chain((*text[: length - 10 + leaf.position], leaf.token), 1) for leaf in leaves]
        assert torch.equal(logits, torch.cat([chain(text, 11), chain(other, 2), *ends, chain((*other[:-1], 8), 1)]))
        assert torch.equal(engine.forward(plan(Slice("tree", length, (3,), 1, GREEDY, 1))), chain((*text, 3), 1))


@pytest.mark.parametrize("min_tiles", [1, 2])
@pytest.mark.parametrize("arch", ["llama", "gemma3"])
def test_leaves_that_share_the_reads_of_a_verify_step_have_the_logits_of_chains(arch, min_tiles):
    engine = tiny_engine(configs()[arch], torch.bfloat16)
    engine._layout = replace(engine.prepared.layout, min_tiles=min_tiles)
    assert all(engine.reserve(name, 300) for name in ("tree", "chain"))
    leaves = tuple(Leaf(position, 7, 0.1) for position in range(10))
    for start in (205, 250, 254, 255):  # the window or the drafts cross an attention block
        text = random_tokens(start, start + 11)
        engine.forward(plan(Slice("tree", 0, text[:start], 1, GREEDY, 1)))
        logits = engine.forward(plan(Slice("tree", start, text[start:], 11, GREEDY, 1, leaves=leaves)))
        assert torch.equal(logits[:11], engine.forward(plan(Slice("chain", 0, text, 11, GREEDY, 1))))
        for leaf in reversed(leaves):
            (expected,) = engine.forward(plan(Slice("chain", start + 1 + leaf.position, (7,), 1, GREEDY, 1)))
            assert torch.equal(logits[11 + leaf.position], expected)


@pytest.mark.parametrize("sampling", [GREEDY, SAMPLED], ids=["greedy", "sampled"])
@pytest.mark.parametrize("arch", ["llama", "deepseek"])
def test_an_accepted_leaf_replaces_its_draft_in_samples_logprobs_cache_and_features(arch, sampling):
    config = configs()[arch]
    weight = torch.randn(8, config.hidden_size, generator=torch.Generator().manual_seed(0))
    engine = tiny_engine(
        config,
        torch.bfloat16,
        projectors=[
            Projector(fingerprint="p", layers=(0,), weight=weight.bfloat16(), norm=torch.ones(8).bfloat16(), eps=1e-6)
        ],
    )
    (projector,) = engine.info.features
    prompt = random_tokens(1, 14)
    for name in ("tree", "plain"):
        assert engine.reserve(name, 40)

    def step(name, start, tokens, samples=1, leaves=()):
        piece = Slice(name, start, tuple(tokens), samples, sampling, len(prompt), logprobs=2, leaves=leaves)
        return engine.step(plan(piece)).by_slice()[0]

    plain = [step("plain", 0, prompt)]
    for position in range(len(prompt), len(prompt) + 4):
        plain.append(step("plain", position, plain[-1].samples))
    output = [result.samples[0] for result in plain]
    drafts = (*output[:2], (output[2] + 1) % VOCAB, output[3])
    misses = (Leaf(1, output[2], 0.1), Leaf(2, (output[2] + 2) % VOCAB, 0.1), Leaf(3, output[2], 0.1))
    assert step("tree", 0, prompt + drafts, 5, misses).accepted_leaf is None

    result = step("tree", 0, prompt + drafts, 5, (*misses, Leaf(2, output[2], 0.1)))
    assert (result.accepted_leaf, result.samples) == (3, tuple(output[:4]))
    assert result.scores.samples == tuple(one.scores.samples[0] for one in plain[:4])
    assert step("tree", len(prompt) + 3, output[3:4]).scores == plain[4].scores
    tree, expected = engine.read_features(
        [engine.locate_features(name, projector, 0, 18) for name in ("tree", "plain")]
    )
    assert tree == expected


def test_the_torch_backend_does_not_offer_trees():
    assert tiny_engine(configs()["llama"]).info.capabilities.tree_drafts
    assert not tiny_engine(configs()["llama"], native=False).info.capabilities.tree_drafts


@pytest.mark.parametrize("sampling", [GREEDY, SAMPLED], ids=["greedy", "sampled"])
def test_the_fused_draft_step_finds_the_same_runners_up_as_the_general_one(sampling):
    engine = tiny_engine(configs()["llama"])
    assert engine.reserve("a", 16)
    for seed in range(5):
        text, options = random_tokens(seed, 9), replace(sampling, seed=seed)
        sequence = DraftSequence("a", options, 9, 0, 0, list(text), num_runners_up=RUNNERS_UP)
        engine.draft_stepper(16).step([sequence])
        ((likeliest,),) = engine.step(plan(Slice("a", 0, text, 1, options, 9, alternatives=VOCAB))).distributions
        assert likeliest.ids[0] == sequence.sampled
        odds = [probability / likeliest.probabilities[0] for probability in likeliest.probabilities[1:]]
        assert sequence.runners_up == tuple(
            (token, pytest.approx(value, rel=1e-3))
            for token, value in zip(likeliest.ids[1:], odds[:RUNNERS_UP], strict=False)
        )
