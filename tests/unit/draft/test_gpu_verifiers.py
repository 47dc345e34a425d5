"""A drafter on a CPU serves a verifier with another dtype, a larger vocabulary and much shorter steps."""

import pytest
import torch
from paceline.common.types.features import FeatureChunk
from paceline.common.types.params import SamplingParams
from paceline.draft.worker import DraftWorker
from paceline.drafters.hidden.drafter import ContextDrafter, ServedNetwork
from paceline.drafters.hidden.eagle.backend import EagleBackend
from paceline.drafters.interface import DraftRequest
from paceline.drafters.logits_processing import DraftProcessors
from paceline.drafters.model import ModelDrafter
from paceline.speculation.pricing import Prices

from tests.unit.draft.draft_kit import INCARNATION, SAMPLED, RecordingEngine, opening, session, task
from tests.unit.drafters.eagle_kit import small_eagle
from tests.unit.drafters.hidden_kit import HIDDEN, VOCAB
from tests.unit.drafters.test_hidden_drafter import backends, bf16_network

TOKENS = tuple(range(3, 23))
# Eighths are exact in every dtype.
FEATURES = torch.randint(-16, 16, (len(TOKENS), HIDDEN), generator=torch.Generator().manual_seed(0)) / 8


def make_worker(kind):
    network = small_eagle().requires_grad_(False) if kind == "eagle3" else bf16_network()
    backend = EagleBackend(network, 512) if kind == "eagle3" else backends(network)[0 if kind == "torch" else -1]
    served = ServedNetwork(network, backend, projector="p", model_id="m")
    drafter = ContextDrafter(served, DraftProcessors(vocab_size=VOCAB, eos=()), clock=lambda: 0.0)
    return DraftWorker([drafter], drafter.name, incarnation=INCARNATION)


def draft(worker, tokens, dtype="bfloat16", *, num_known=0):
    """Send the features of the tokens after the first ``num_known``, and return the round's drafts."""
    if not num_known:
        sampling = SamplingParams(temperature=0, max_tokens=64)
        worker.open(opening(dtype, tokens, sampling=sampling, numerics_class="of a GPU"), 0.0)
    start, end = max(0, num_known - 1), len(tokens) - 1
    data = FEATURES[start:end].to(getattr(torch, dtype)).view(torch.uint8).numpy().tobytes()
    worker.feed("verifier", FeatureChunk(dtype, 1, INCARNATION, "p", start, end - start, data, dtype))
    known = num_known or len(tokens)
    assert worker.submit("r", task(tokens[:known], tokens[known:], session_id=dtype, round_id=end), 0.0) is None
    batch = worker.plan(worker.default, 0.0)
    outcome = worker.run(batch, lambda: 0.0)
    assert not outcome.failed
    ((_, result),) = worker.complete(batch, outcome, 0.0)
    return result.outcome.tokens


@pytest.mark.parametrize("kind", ["torch", "kernels", "eagle3"])
def test_features_may_have_any_dtype(kind):
    worker = make_worker(kind)
    (drafts,) = {draft(worker, TOKENS, dtype) for dtype in ("float16", "bfloat16", "float32")}
    assert drafts


@pytest.mark.parametrize("kind", ["torch", "kernels", "eagle3"])
def test_a_token_beyond_the_drafters_vocabulary_costs_one_round_of_drafts(kind):
    worker = make_worker(kind)
    tokens = (*TOKENS[:10], VOCAB + 5)
    assert not draft(worker, tokens)
    assert draft(worker, (*tokens, 4, 5), num_known=len(tokens))


def seconds_drafting(*, drafter_step_s, verifier_step_s, rounds):
    engine = RecordingEngine(step_s=drafter_step_s)
    engine.curve = ((1, drafter_step_s), (128, drafter_step_s))
    drafter = ModelDrafter(engine)
    state = session(sampling=SAMPLED)
    drafter.open(state)
    prices = Prices(verifier_step_s, (0.0,))  # an extra row costs less than the microsecond that the wire resolves
    request = DraftRequest("s", len(state.tokens), 4, 3 * verifier_step_s + 0.05, prices)
    for _ in range(rounds):
        drafter.propose([request])
    return len(engine.plans) * drafter_step_s


def test_a_drafter_that_is_faster_than_the_verifier_drafts_every_round():
    assert seconds_drafting(drafter_step_s=0.001, verifier_step_s=0.005, rounds=20) >= 20 * 2 * 0.001


def test_a_drafter_that_is_slower_than_the_verifier_is_rarely_retried():
    seconds = seconds_drafting(drafter_step_s=0.03, verifier_step_s=0.005, rounds=2000)
    assert 0 < seconds < 0.05 * 2000 * 0.005
