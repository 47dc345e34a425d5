"""A shortlisted LM head chooses the tokens that the exact one would."""

from dataclasses import replace

import pytest
import torch
from paceline.common.types.params import SamplingParams, VerificationMode
from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.backends.cpu import native
from paceline.engine.backends.cpu.expansion import expand_rows
from paceline.engine.backends.cpu.linear import NativeLinear
from paceline.engine.interface import MAX_RUNNERS_UP, DraftSequence
from paceline.engine.layers.block_formats import FORMATS
from paceline.engine.layers.matrix import Matrix
from paceline.engine.loader import names, resolver
from paceline.engine.sampling.logits_processors import LogitsProcessor
from paceline.engine.sampling.sampler import Row, sample

from bench.engine.draft_head.agreement import CASES, HeadPair, rows_of
from bench.engine.draft_head.states import ENGLISH, OTHER_LANGUAGES, continuation_states
from tests.kernels.driving import portable_here
from tests.models.engine_tiny import GREEDY, greedy_slice, plan

pytestmark = pytest.mark.multithreaded

VOCAB = 20_517  # ends within a panel
TOKENS = [0, 63, 64, 2047, 2048, 9999, VOCAB - 1]  # more than one pass takes


def kernels_of(dtype=torch.float32):
    return native.kernels(dtype, torch.device("cpu"))


class RandomHead:
    """Each of its states favours one of TOKENS."""

    def __init__(self, width, kernels, quantise_to=None):
        weight = torch.randn(VOCAB, width, generator=torch.Generator().manual_seed(0)).to(kernels.dtype)
        self.states = weight[TOKENS] * (20 / width)
        self.exact = NativeLinear(weight, None, kernels=kernels, quantise_to=quantise_to)
        self.shortlisted = self.exact.draft_head(Matrix((weight,)))


@pytest.fixture(scope="module")
def head():
    return RandomHead(576, kernels_of())


@pytest.mark.parametrize(
    ("width", "dtype", "weights"),
    [(512, torch.float32, None), (576, torch.bfloat16, "int8"), (3584, torch.bfloat16, FORMATS["Q8_0"])],
)
def test_the_best_token_has_its_exact_logit_and_most_have_none(width, dtype, weights):
    head = RandomHead(width, kernels_of(dtype), weights)
    (logits, confidences), exact = head.shortlisted(head.states, ()), head.exact(head.states)
    assert logits.argmax(1).tolist() == TOKENS
    assert torch.equal(logits.amax(1), exact.amax(1))
    assert logits.isinf().float().mean() > 0.8
    assert confidences == pytest.approx(logits.float().softmax(1).amax(1).tolist(), rel=1e-4)
    estimated = logits.isfinite() & (logits != exact)
    assert (logits - exact)[estimated].square().mean().sqrt() < 0.4 * exact.std()  # one bit would give 0.6


def test_a_row_does_not_depend_on_its_batch(head):
    rows = rows_of(CASES["untruncated"], len(TOKENS))
    alone = [head.shortlisted(state[None], [row]).logits for state, row in zip(head.states, rows, strict=True)]
    assert torch.equal(head.shortlisted(head.states, rows).logits, torch.cat(alone))


@pytest.mark.parametrize("variant", portable_here(), ids=lambda variant: variant.name)
def test_all_variants_agree(head, variant):
    other = RandomHead(576, native.Kernels(native.load(variant), variant, torch.float32))
    assert torch.equal(other.shortlisted(head.states, ()).logits, head.shortlisted(head.states, ()).logits)


class OneOf:
    """The part of a grammar's state that sampling reads."""

    def __init__(self, tokens):
        self._tokens = torch.tensor(tokens)

    def allowed(self, following):
        return torch.isin(torch.arange(VOCAB), self._tokens)


def test_masks_and_biases_reach_the_least_likely_tokens(head):
    exact = head.exact(head.states[:1])
    worst_first = exact[0].argsort().tolist()
    biased = replace(GREEDY, logit_bias=((worst_first[19], 100.0),))
    for params, grammar in ((GREEDY, OneOf(worst_first[:20])), (biased, None)):
        processor = LogitsProcessor(params, [1], prompt_len=1, vocab_size=VOCAB, stop_token_ids=(), grammar=grammar)
        rows = [Row(params, 0, logits_processor=processor.row())]
        logits = head.shortlisted(head.states[:1], rows).logits
        assert sample(logits, rows).tolist() == [worst_first[19]]
        assert logits[0, worst_first[19]] == exact[0, worst_first[19]], "the sampler applies the bias, and only once"


def test_tokens_that_win_by_their_noise_are_found(head):
    flat = head.states.repeat(6, 1) / 4
    rows = rows_of(CASES["untruncated"], len(flat))
    assert torch.equal(sample(head.shortlisted(flat, rows).logits, rows), sample(head.exact(flat), rows))


def test_rejection_mode_does_not_see_the_targets_noise(head):
    rows = rows_of(SamplingParams(1.0, seed=1, verification_mode=VerificationMode.REJECTION), len(TOKENS))
    assert torch.equal(head.shortlisted(head.states, rows).logits, head.shortlisted(head.states, ()).logits)


@pytest.mark.parametrize("value", [0.0, torch.nan, torch.inf])
def test_a_degenerate_state_has_the_exact_heads_maximum_and_spares_its_batch(head, value):
    states = head.states.clone()
    states[1] = value
    best = head.shortlisted(states, ()).logits.amax(1)
    torch.testing.assert_close(best, head.exact(states).amax(1), equal_nan=True)


@pytest.mark.parametrize("name", FORMATS)
def test_expanded_blocks_equal_torchs(name):
    block_format = FORMATS[name]
    rows = torch.randint(256, (5, 3 * block_format.gguf_block_bytes), dtype=torch.uint8)
    rows[rows & 0x7C == 0x7C] = 1  # no scale is infinite
    expected = block_format.decode(rows).dequantised(torch.float32)
    torch.testing.assert_close(expand_rows(kernels_of(), rows, block_format), expected, rtol=0, atol=0)


@pytest.fixture(scope="module")
def demo():
    return load_engine(EngineSpec(names.DEMO, weights="int8", kv_tokens=2048))


@pytest.mark.model
@pytest.mark.parametrize("openings", [ENGLISH, OTHER_LANGUAGES], ids=["English", "other languages"])
def test_a_real_model_keeps_its_choices(demo, openings):
    heads, states = HeadPair(resolver.fetch(names.DEMO)), continuation_states(demo, openings, 48).flatten(0, 1)
    assert heads.shortlisted(states[:1], ()).logits.isinf().any()
    shares = [heads.agreement(states, rows_of(params, len(states))) for params in CASES.values()]
    assert sum(shares) / len(shares) >= 0.99, shares


@pytest.mark.model
def test_a_draft_models_step_uses_a_shortlist_unless_it_needs_all_logits(demo):
    engine, text = demo.engine, [504, 3575, 282, 4649, 314]
    stepper = engine.draft_stepper(8)
    assert engine.reserve("s", len(text))
    (exact,) = engine.forward(plan(greedy_slice("s", 0, tuple(text), samples=1)))
    choices = []
    for needs_all_logits in (False, True):
        sequence = DraftSequence("s", GREEDY, 1, 0, 0, text, num_runners_up=MAX_RUNNERS_UP)
        sequence.needs_all_logits = needs_all_logits
        stepper.step([sequence])
        assert torch.equal(sequence.logits, exact) == needs_all_logits
        choices.append((sequence.sampled, sequence.runners_up[:3]))
    assert choices[0] == choices[1]
