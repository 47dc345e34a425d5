"""The parts of the vLLM engine that need no vLLM: a step's width, and judging drafts after the step."""

import pytest
from paceline.engine.round_engine import OutputDetails, StepFeatures
from paceline.speculation.cost import CostCurve
from paceline.speculation.draft_scheduler import DraftOffer
from paceline.speculation.padding import best_width
from paceline.verifier.delegating.outputs import RequestOutput, judge
from paceline.vllm_adapter.widths import width_schedule

CURVE = CostCurve([(1, 0.0065), (64, 0.0105), (320, 0.0135)])
LIKELY, NONE = DraftOffer(7, (0.9,) * 7), DraftOffer(0)


@pytest.mark.parametrize(
    ("offers", "width"),
    [
        ([NONE] * 64, 0),
        ([LIKELY] * 64, 7),
        ([LIKELY, *[NONE] * 63], 0),  # one draft does not pay for everybody's fillers
        ([DraftOffer(7, (0.3,) * 7)] * 64, 1),
        ([DraftOffer(2), *[NONE] * 63], 3),  # a fixed K
    ],
)
def test_a_width_is_priced_by_its_padded_rows(offers, width):
    assert best_width(offers, [0, 1, 3, 7], CURVE) == width


def test_a_full_batch_keeps_its_drafts_and_a_plain_one_has_a_graph():
    assert width_schedule(7, 8) == [(1, 8, 7), (9, 9, 0)]


@pytest.mark.parametrize(
    ("drafts", "verified", "tokens"),
    [((), 0, (1,)), ((9, 2), 2, (1,)), ((1,), 1, (1, 2)), ((1, 2, 9), 3, (1, 2, 3)), ((1, 2, 3), 2, (1, 2, 3))],
)
def test_tokens_and_features_that_a_round_leaves_serve_the_next(drafts, verified, tokens):
    output = RequestOutput((1, 2, 3), 4, details=OutputDetails(features=StepFeatures(10, {"p": memoryview(b"abcde")})))
    assert judge(drafts, output.tokens) == (verified, len(tokens))
    rest = output.after(len(tokens), {"p": 1})
    assert tokens + rest.tokens == (1, 2, 3)
    assert rest.details.features == (10 + len(tokens), {"p": b"abcde"[len(tokens) :]})
