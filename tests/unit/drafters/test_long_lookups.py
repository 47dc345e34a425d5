"""Edits of a file, served in virtual time: lookups draft as far as it pays, within every limit."""

import pytest
from paceline.common.config.router import RouterConfig
from paceline.common.types.params import SpeculationMode, SpeculationParams
from paceline.drafters.model import ModelDrafter
from paceline.evaluation.advisor.recording import Prediction, Recording
from paceline.evaluation.advisor.step_times import Overheads, StepTimes
from paceline.speculation.steering import Restriction, Scope

from bench.round_simulator.replay import ReplayDraftModel
from tests.unit.drafters.edit_kit import FLAT_STEPS, serve

FILE = [token for line in range(100) for token in (1, 2, 3, 4, 5, 6, 300 + line, 7)]  # similar lines
EDITED = [90, 91, 92, *FILE[:200], 93, 94, *FILE[200:500], *FILE[540:]]
PROMPT = [80, *FILE, 81]
each_lookup = pytest.mark.parametrize(("prediction", "proposer"), [((), "ngram"), (FILE, "prediction")])


@each_lookup
def test_a_small_edit_is_five_times_as_fast_as_plain_decoding(prediction, proposer):
    served = serve(PROMPT, EDITED, prediction)
    assert served.speedup >= 5
    assert served.longest(proposer) > 32
    assert served.accepted(proposer) > 0.9 * len(EDITED)


@each_lookup
def test_free_rows_are_used(prediction, proposer):
    served = serve(PROMPT, EDITED, prediction, steps=FLAT_STEPS)
    assert served.longest(proposer) == 63
    assert len(served.rounds) < 30


@each_lookup
def test_drafts_end_where_rows_stop_paying(prediction, proposer):
    steps = StepTimes(((1, 0.3), (8, 0.3), (16, 0.3), (32, 5.0), (128, 40.0)))
    assert max(round_.verdict.verify_len for round_ in serve(PROMPT, EDITED, prediction, steps=steps).rounds) == 15


@each_lookup
@pytest.mark.parametrize("mode", [SpeculationMode.AUTO, SpeculationMode.FIXED])
def test_a_requests_own_limit_holds(prediction, proposer, mode):
    assert serve(PROMPT, EDITED, prediction, speculation=SpeculationParams(mode, 14)).longest(proposer) == 14


@pytest.mark.parametrize("max_k", [0, 20])
def test_a_guardrail_limits_predictions(max_k):
    restriction = Restriction(Scope(drafter="prediction"), max_k)
    assert serve([80], EDITED, FILE, restrictions=[restriction]).longest("prediction") == max_k


def test_a_draft_model_keeps_the_default_limit():
    def perfect_model(exchange, clock):
        predictions = [Prediction((token,), (1.0,)) for token in exchange.output]
        recording = Recording([exchange], [predictions], is_autoregressive=True)
        return ModelDrafter(ReplayDraftModel(recording, StepTimes(((1, 0.001),)), 8192, clock))

    served = serve([80], [*range(500, 600), *FILE], FILE, steps=FLAT_STEPS, make_model=perfect_model)
    assert (served.longest("draft"), served.longest("prediction")) == (11, 63)


def test_a_request_that_stopped_speculating_uses_its_prediction():
    preamble = range(500, 560)
    served = serve([80], [*preamble, *FILE], FILE, steps=FLAT_STEPS, overheads=Overheads(message_s=0.3))
    assert not any(round_.drafter for round_ in served.rounds[50:60]), "it had stopped"
    # Three tokens show the match, and the verifier commits two more while its credit is being recalled.
    assert next(round_.index for round_ in served.rounds if round_.drafted) == len(preamble) + 5


def test_an_operators_k_limits_lookups_unless_they_have_their_own():
    assert RouterConfig(default_draft_tokens=11).max_lookup_tokens == 0
    assert RouterConfig(default_draft_tokens=4, max_lookup_tokens=20).max_lookup_tokens == 20
    assert RouterConfig(**RouterConfig().model_dump()).max_lookup_tokens == 63
