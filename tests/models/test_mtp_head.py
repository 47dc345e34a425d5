"""A checkpoint's MTP head proposes what its formula gives, and drafts for its target in a cluster."""

from dataclasses import replace
from itertools import count, pairwise

import pytest
import torch
from paceline.common.config.draft import DraftConfig, HiddenDrafterConfig
from paceline.common.config.verifier import TargetEngineConfig, VerifierConfig
from paceline.common.types.params import SamplingParams, VerificationMode
from paceline.drafters.hidden.backend import BlockRequest, ContextFeatures
from paceline.drafters.hidden.drafter import ContextDrafter, ServedNetwork
from paceline.drafters.hidden.loading import read_projector
from paceline.drafters.hidden.mtp.backend import MtpBackend
from paceline.drafters.hidden.mtp.config import DRAFT_TOKENS, read_config
from paceline.drafters.hidden.mtp.network import MtpNetwork
from paceline.drafters.hidden.mtp_loading import load_head
from paceline.drafters.interface import DraftRequest, Features
from paceline.drafters.logits_processing import DraftProcessors
from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.loader.resolver import LocalModel
from paceline.engine.prepare import TorchOptions
from paceline.local.auto_draft import choose_draft
from paceline.local.spec import ClusterSpec, Configurations
from paceline.speculation.pricing import Prices
from paceline_client import Speculation
from torch.nn import functional

from bench.lib.small_cluster import small_cluster
from tests.models.engine_tiny import greedy_slice, plan, random_tokens
from tests.models.hybrids import ALIGNED, ODD, Head, hybrid_model, save
from tests.unit.drafters.test_hidden_drafter import features, session

TOKENS = random_tokens(1, 41)
STEPS = 3


def last_states(model, tokens):
    return model.model(input_ids=tokens, use_cache=False).last_hidden_state


@torch.inference_mode()
def expected_logits(model, head, tokens):
    """Run the head over the whole sequence again for every greedy draft."""
    hidden, following, logits = last_states(model, torch.tensor([tokens[:-1]])), list(tokens[1:]), []
    for _ in range(STEPS):
        output = head(torch.tensor([following]), hidden)[:, -1:]
        logits.append(model.lm_head(output)[0, 0])
        hidden = torch.cat([hidden, output], 1)
        following.append(int(logits[-1].argmax()))
    return torch.stack(logits)


def target_features(folder, tokens):
    projector = read_projector(folder)
    engine = load_engine(EngineSpec(str(folder), "float32", kv_tokens=256), projectors=[projector]).engine
    assert engine.reserve("s", len(tokens))
    engine.step(plan(greedy_slice("s", 0, tokens, samples=0)))
    (data,) = engine.read_features([engine.locate_features("s", projector.fingerprint, 0, len(tokens))])
    return torch.frombuffer(bytearray(data), dtype=torch.float32).view(len(tokens), -1)


@torch.inference_mode()
def served_logits(folder, tokens):
    """The features arrive in parts, with rounds of drafts in between. The last parts are as short as a round's."""
    features = target_features(folder, tokens[:-1])
    backend = MtpBackend(MtpNetwork(folder, read_config(folder), torch.float32, TorchOptions(256)))
    assert backend.reserve("s", len(tokens) + STEPS)
    for start, end in pairwise((0, len(features) - 12, len(features) - 4, len(features) - 3, len(features))):
        backend.append([ContextFeatures("s", start, features[start:end], tokens[:end])])
        drafting, logits = backend.begin([BlockRequest("s", tokens[end], end, tokens)]), []
        for step in range(STEPS):
            logits.append(drafting.logits(step, logits[-1].argmax(-1) if step else torch.tensor([tokens[end]]), [0]))
    logits = torch.cat(logits)
    torch.testing.assert_close(drafting.confidence(torch.zeros(STEPS, 1))[:, 0], logits.softmax(-1).amax(-1))
    return logits


@pytest.mark.parametrize("family", ["qwen3_5", "qwen3_5_moe", "qwen3_next"])
def test_three_steps_follow_the_formula(family, tmp_path):
    model = hybrid_model(family)
    head = Head(model)
    logits = served_logits(save(model, tmp_path, head), TOKENS)
    torch.testing.assert_close(logits, expected_logits(model, head, TOKENS), atol=3e-4, rtol=0)


def test_a_long_prompt_and_odd_sizes_follow_the_formula(tmp_path):
    model = hybrid_model("qwen3_5", ODD)
    head, tokens = Head(model), random_tokens(2, 100)
    logits = served_logits(save(model, tmp_path, head), tokens)
    torch.testing.assert_close(logits, expected_logits(model, head, tokens), atol=3e-4, rtol=0)


def test_a_large_vocabulary_is_drafted_from_a_shortlist_that_follows_each_request(tmp_path):
    model = hybrid_model("qwen3_5", ALIGNED | {"vocab_size": 21_000, "hidden_size": 512})
    head = Head(model)
    folder, expected = save(model, tmp_path, head), expected_logits(model, head, TOKENS)
    assert served_logits(folder, TOKENS).isinf().any()
    drafter = load_head(folder, "head", torch.float32, TorchOptions(256)).drafter
    states, worst = target_features(folder, TOKENS[:-1]), int(expected[0].argmin())
    greedy = SamplingParams(0.0, ignore_eos=True)
    for name, sampling in (("biased", replace(greedy, logit_bias=((worst, 100.0),))), ("plain", greedy)):
        drafter.open(session(name, tokens=TOKENS, sampling=sampling))
        drafter.feed([Features(name, 0, len(states), states.numpy().tobytes(), "float32")])
    for _ in range(2):  # a request may be repeated
        biased, plain = drafter.propose([DraftRequest("biased", len(TOKENS), 1), DraftRequest("plain", len(TOKENS), 3)])
        assert biased.tokens == (worst,)
        assert list(plain.tokens) == expected.argmax(1).tolist()


@pytest.mark.parametrize("mode", VerificationMode)
def test_the_head_stops_when_a_further_token_costs_more_than_it_saves(mode, tmp_path):
    model = hybrid_model("qwen3_5")
    folder = save(model, tmp_path, Head(model))
    network = MtpNetwork(folder, read_config(folder), torch.float32, TorchOptions(256))
    served = ServedNetwork(network, MtpBackend(network), "projector", "head", is_stepwise=True)
    processors = DraftProcessors(vocab_size=network.config.vocab_size, eos=())
    drafter = ContextDrafter(served, processors, clock=count(step=DRAFT_TOKENS).__next__)  # a second for each token
    states, sampling = target_features(folder, TOKENS[:-1]), SamplingParams(1.0, seed=1, verification_mode=mode)

    def num_drafted(prices):
        drafter.open(session(tokens=TOKENS, sampling=sampling))
        drafter.feed([features(0, len(states), states=states.bfloat16())])
        (proposal,) = drafter.propose([DraftRequest("a", len(TOKENS), DRAFT_TOKENS, prices=prices)])
        return len(proposal.tokens)

    assert num_drafted(Prices()) == DRAFT_TOKENS  # a fixed length
    assert num_drafted(Prices(token_s=0.5)) == 0
    assert 0 < num_drafted(Prices(token_s=3.0)) < DRAFT_TOKENS


def letters(num_rows, length):
    """Each is the sum of the two before it, so the head needs both the hidden state and the next token."""
    rows = [torch.randint(7, (num_rows,)) for _ in range(2)]
    while len(rows) < length:
        rows.append((rows[-1] + rows[-2]) % 7)
    return ord("a") + torch.stack(rows, 1)


def train(model, head):
    optimiser = torch.optim.Adam([*model.parameters(), *head.parameters()], lr=5e-3)
    with torch.random.fork_rng():
        torch.manual_seed(0)
        for _ in range(120):
            tokens = letters(16, 24)
            hidden, loss = last_states(model, tokens), 0
            for ahead in range(1, 2 + STEPS):
                logits = model.lm_head(hidden[:, :-1])
                loss += functional.cross_entropy(logits.flatten(0, 1), tokens[:, ahead:].flatten())
                hidden = head(tokens[:, ahead:], hidden[:, :-1])
            optimiser.zero_grad()
            loss.backward()
            optimiser.step()


async def test_a_trained_head_drafts_for_its_target(tmp_path):
    model = hybrid_model("qwen3_5")
    head = Head(model)
    train(model, head)
    folder = str(save(model, tmp_path, head))
    target = VerifierConfig(engine=TargetEngineConfig(model=folder, kv_tokens=512, threads=1), projectors=(folder,))
    hidden = HiddenDrafterConfig(checkpoint=folder, target=folder, context_tokens=512, wait_ms=60_000)
    async with small_cluster(target, DraftConfig(hidden=hidden)) as (_, client):
        drafted, plain = [
            await client.generate(
                list(b"bcdf"), seed=5, max_tokens=20, temperature=0.7, ignore_eos=True, speculation=mode
            )
            for mode in (Speculation("fixed", STEPS, "mtp"), Speculation("off"))
        ]
    assert drafted.token_ids == plain.token_ids
    assert 1 + drafted.speculation.accepted_tokens / drafted.speculation.rounds > 2


@pytest.mark.parametrize("has_head", [True, False])
def test_auto_prefers_the_head(has_head, tmp_path):
    model = hybrid_model("qwen3_5")
    folder = save(model, tmp_path, Head(model) if has_head else None)
    spec = ClusterSpec(model=str(folder), draft_model="auto")
    configs = Configurations(choose_draft(spec, LocalModel(folder, "tiny"), 8 << 30, lambda _: None).spec)
    assert configs.verifier.projectors == ((str(folder),) if has_head else ())
    assert configs.draft.hidden.checkpoint == (str(folder) if has_head else "")
