"""The verifier's contract on vLLM, and what only vLLM has: filler tokens, and features kept outside the engine."""

from pathlib import Path

import pytest
import torch
from paceline.common.types.features import Feed
from paceline.common.types.messages import TokenSource
from paceline.drafters.hidden.loading import read_projector
from paceline.engine.fake.tokenizer import VOCAB_SIZE
from paceline.engine.round_engine import BatchUpdate, Grant, NewRequest
from paceline.verifier.feeds import FeatureRange
from torch.nn.functional import rms_norm

from tests.engine_contract.harness import CONTEXT, KV_TOKENS, STEP_TOKENS, Harness, params, random_prompt, save_target
from tests.engine_contract.suite import SEEDED, VerifierContract, assert_acceptance_as_predicted
from tests.unit.drafters.hidden_folder import demo_drafter, demo_eagle
from tests.vllm.async_suite import AsyncScheduling
from tests.vllm.kit import K, load_here, verifier_config

pytestmark = pytest.mark.quick

BLOCK_SIZE = 32
FILLER = VOCAB_SIZE - 1


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    folder = tmp_path_factory.mktemp("tiny")
    model = save_target(folder)
    drafters = tmp_path_factory.mktemp("drafters")
    projectors = (
        demo_drafter(drafters / "dspark", layers=(-1, 2), name=str(folder)),
        demo_eagle(drafters / "eagle3", layers=(-1, 0, 1), name=str(folder)),
    )
    config = verifier_config(
        folder,
        f"--max-model-len={CONTEXT}",
        f"--block-size={BLOCK_SIZE}",
        f"--num-gpu-blocks-override={KV_TOKENS // BLOCK_SIZE}",
        f"--max-num-batched-tokens={STEP_TOKENS}",
        max_padded_rows=2 * (K + 1),  # so that steps with and without fillers alternate
        projectors=tuple(map(str, projectors)),
    )
    loaded = load_here(config)
    yield config, loaded, model
    loaded.engine.close()


class TestVllmEngine(VerifierContract, AsyncScheduling):
    def test_it_claims_identical_text_only_in_batch_invariant_mode(self, harness):
        capabilities = harness.verifier.info.capabilities
        assert (capabilities.engine, capabilities.identical_text) == ("vllm", False)
        assert harness.verifier.limits.max_draft_tokens == K

    def test_an_accepted_filler_is_credited_to_the_target(self, harness):
        session = harness.open(random_prompt(40), params(max_tokens=8, logit_bias=((FILLER, 100.0),)))
        assert session.expected == [FILLER] * 8
        harness.round(session)
        verdict = harness.round(session, [FILLER])
        assert verdict.sources == (TokenSource.ACCEPTED, TokenSource.BONUS)
        assert (verdict.verify_len, verdict.accepted, harness.reports[-1].tokens) == (1, 1, K + 1)
        assert harness.round(session).sources == (TokenSource.TARGET_ONLY,)
        assert harness.reports[-1].tokens == 1, "the tokens after the accepted fillers need no step"
        harness.finish(session)
        assert_acceptance_as_predicted(session, may_skip_drafts=True)

    def test_the_engine_itself_keeps_an_invalid_draft_from_the_model(self, harness):
        session = harness.open(random_prompt(41), params())
        tokens = list(session.opening.tokens)
        harness.engine.update(BatchUpdate(added=[NewRequest(-1, tokens, len(tokens), session.opening.sampling)]))
        for number, drafts in enumerate(((), (session.expected[1], VOCAB_SIZE, 3), (-1,)), 1):
            harness.engine.update(BatchUpdate(grants=[Grant(-1, number, position=len(tokens), drafts=drafts)]))
            [sampled] = harness.engine.step().tokens
            tokens += sampled
        harness.engine.update(BatchUpdate(closed=[-1]))
        assert tokens[len(session.opening.tokens) :] == session.expected[:4]

    def test_context_features_equal_transformers_hidden_states_also_after_a_cached_prefix(self, target, harness):
        prompt = random_prompt(42, 2 * BLOCK_SIZE + 5)
        first, second = (harness.open([*prompt, number], params(max_tokens=30, **SEEDED)) for number in range(2))
        harness.round(first)
        assert harness.round(second).cached == 2 * BLOCK_SIZE
        for _ in range(3):
            for session in (first, second):
                harness.submit(session, harness.spoilt_drafts(session))
            harness.step()
        for session in (first, second):
            computed = [*session.opening.tokens, *session.tokens[:-1]]
            for folder, kind in zip(target[0].projectors, ("dspark", "eagle3"), strict=True):
                projector = read_projector(Path(folder))
                data = read_features(harness, session, projector, len(computed))
                features = torch.frombuffer(bytearray(data), dtype=torch.float32).view(len(computed), -1)
                expected = project(projector, hidden_states(harness.model, computed), kind)
                torch.testing.assert_close(features, expected, atol=1e-3, rtol=1e-3)

    def test_a_cached_prefix_without_features_only_loses_the_features(self, target, harness):
        prompt = random_prompt(43, BLOCK_SIZE + 5)
        earlier = Harness(*target)  # fills vLLM's prefix cache, but not this verifier's features
        earlier.round(earlier.open(prompt, params()))
        earlier.close()
        session = harness.open(prompt, params())
        assert harness.round(session).cached == BLOCK_SIZE
        assert read_features(harness, session, read_projector(Path(target[0].projectors[0])), len(prompt)) is None
        harness.finish(session)
        assert_acceptance_as_predicted(session)


def read_features(harness, session, projector, end):
    feed = Feed("", "", 1, projector.fingerprint)
    return harness.verifier.read_features(FeatureRange(session.opening.session_id, feed, 0, end))


@torch.inference_mode()
def hidden_states(model, tokens):
    """Return the output of the embedding (-1) and of each layer, without the final norm."""
    states = {}
    modules = {-1: model.model.embed_tokens, **dict(enumerate(model.model.layers))}
    hooks = [
        module.register_forward_hook(lambda module, inputs, output, layer=layer: states.update({layer: output[0]}))
        for layer, module in modules.items()
    ]
    model(torch.tensor([tokens]))
    for hook in hooks:
        hook.remove()
    return states


def project(projector, states, kind):
    inputs = [states[layer] for layer in projector.layers]
    if kind == "eagle3":
        norms = zip(inputs, projector.input_norms, strict=True)
        inputs = [rms_norm(rows, weight.shape, weight, projector.eps) for rows, weight in norms]
    features = torch.cat(inputs, dim=1) @ projector.weight.T
    return features if kind == "eagle3" else rms_norm(features, projector.norm.shape, projector.norm, projector.eps)
