"""The prediction lookup finds its place after edits, and usage counts what appeared."""

import random
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from paceline.common.types.params import SamplingParams, VerificationMode
from paceline.drafters.interface import DraftRequest
from paceline.drafters.lookups.prediction import CATCH_UP_TOKENS, PredictionDrafter
from paceline.speculation.prediction import MAX_SUFFIX_TOKENS, Alignment, PredictionUsage, PredictionWatch

from tests.unit.draft.draft_kit import session

FILE = tuple(range(100, 500))
NEW = tuple(range(900, 910))
TEXTS = st.lists(st.integers(0, 3), min_size=1, max_size=60)


def opened(prediction, output, **fields):
    drafter, state = PredictionDrafter(), replace(session(**fields), prediction=tuple(prediction))
    state.tokens += output
    drafter.open(state)
    return drafter, state


def propose(drafter, state):
    return drafter.propose([DraftRequest("s", len(state.tokens), 6)])[0]


@pytest.mark.parametrize(
    ("output", "position"),
    [
        pytest.param((), 0, id="start"),
        pytest.param(NEW + FILE[:1], 1, id="preamble"),
        pytest.param(FILE[50:80] + NEW + FILE[:2], 2, id="quoted in reasoning"),
        pytest.param(FILE[:20] + NEW + FILE[20:21], 21, id="insertion"),
        pytest.param(FILE[:20] + FILE[300:302], 302, id="deletion"),
        pytest.param(FILE[:20] + NEW + FILE[25:26], 26, id="replacement"),
        pytest.param(NEW + FILE[: 2 * CATCH_UP_TOKENS], 2 * CATCH_UP_TOKENS, id="reopened late"),
        pytest.param(FILE[:20] + NEW, len(FILE), id="within new text"),
        pytest.param(FILE, len(FILE), id="end"),
    ],
)
def test_drafts_continue_where_the_output_is(output, position):
    assert propose(*opened(FILE, output)).tokens == FILE[position : position + 6]


def test_among_repeated_lines_the_next_one_is_taken():
    lines = [token for number in range(50, 60) for token in (1, 2, 3, 4, number)]
    assert propose(*opened(lines, [*lines[:20], *NEW, 1, 2])).tokens[:3] == (3, 4, 54)


@given(TEXTS, TEXTS)
def test_the_match_is_the_longest_suffix_that_occurs(prediction, output):
    alignment = Alignment.of(prediction)
    for length, token in enumerate(output, 1):
        alignment.feed(token)
        end, size = alignment.position, alignment.match_len
        assert prediction[end - size : end] == output[length - size : length]
        if not alignment.num_followed and (longer := max(2, size + 1)) <= min(length, MAX_SUFFIX_TOKENS):
            assert bytes(output[length - longer : length]) not in bytes(prediction)


def test_rejection_mode_gets_one_hot_distributions():
    sampling = SamplingParams(temperature=1.0, verification_mode=VerificationMode.REJECTION)
    distributions = propose(*opened(FILE, (), sampling=sampling)).distributions
    assert [(item.ids, item.probabilities) for item in distributions] == [((token,), (1.0,)) for token in FILE[:6]]


@pytest.mark.parametrize(
    ("output", "accepted"),
    [(FILE, 400), (FILE * 2, 400), (FILE[:1], 1), (NEW + FILE[:2], 0), (NEW + FILE[:90] + NEW + FILE[100:], 390)],
)
def test_usage_counts_the_predicted_tokens_that_appeared(output, accepted):
    usage = PredictionUsage(FILE)
    usage.extend(output)
    assert (usage.accepted, usage.rejected) == (accepted, len(FILE) - accepted)


@given(TEXTS, TEXTS)
def test_no_token_counts_twice(prediction, output):
    usage = PredictionUsage(prediction)
    usage.extend(output)
    assert usage.accepted <= len(output)
    assert usage.accepted + usage.rejected == len(prediction)


def test_any_token_id_can_be_predicted():
    prediction = (0xD800, 0xDC00, *random.Random(0).sample(range(2**32), 10))
    assert propose(*opened(prediction, NEW + prediction[:3])).tokens == prediction[3:9]


def test_restarts_are_bounded():
    watch = PredictionWatch(FILE)
    assert [end for end in range(len(FILE)) if watch.reached(NEW + FILE[:end])] == [3, 6, 12, 24, 48, 96]
