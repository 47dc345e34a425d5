"""The parts of the vLLM engine that need no vLLM: its captured widths, and judging drafts after the step."""

import pytest
from paceline.engine.round_engine import OutputDetails, StepFeatures
from paceline.verifier.delegating.outputs import RequestOutput, judge
from paceline.vllm_adapter.widths import width_schedule


def test_every_width_is_captured_however_small_the_batches_are():
    assert width_schedule(7, 8) == [(1, 8, 7), (9, 9, 5), (10, 10, 3), (11, 11, 1), (12, 12, 0)]


def test_a_heads_own_length_is_a_width_and_no_graph_exceeds_512_rows():
    tiers = [(1, 16, 31), (17, 32, 15), (33, 64, 7), (65, 85, 5), (86, 102, 4), (103, 128, 3), (129, 256, 1)]
    assert width_schedule(31, 256, head_depth=4) == [*tiers, (257, 257, 0)]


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
