"""Noise is not taken for a gain."""

from dataclasses import replace
from random import Random

import pytest
import torch
from paceline.training.adaptation.evaluation import Prediction, TemperatureFit, score
from paceline.training.adaptation.examples import ExampleBuilder
from paceline.training.adaptation.scores import Score
from paceline.training.learner.offline.outcome import Baseline, Outcome
from scipy import stats

from tests.unit.drafters.translation.kit import tokenizer_files
from tests.unit.training.adaptation.kit import completion


def of_rounds(rounds):
    return Score(400 * len(rounds), dict(enumerate(rounds)))


def is_installed(before, after):
    baseline = Baseline("draft", of_rounds(before))
    return Outcome(0, baseline, baseline, of_rounds(after), 1.0, is_default_base=True).beats(baseline)


@pytest.mark.parametrize("count", [2, 3, 6, 10, 24])
def test_an_equally_good_draft_is_rarely_installed(count):
    rng = Random(count)

    def noisy():
        return [round(rng.gauss(200, 10)) for _ in range(count)]

    assert sum(is_installed(noisy(), noisy()) for _ in range(1000)) <= 40


def test_a_small_steady_gain_is_installed_although_conversations_differ():
    assert is_installed([100, 200, 300, 400], [97, 195, 290, 388])
    assert not is_installed([400], [100])


@pytest.mark.parametrize("count", range(2, 25))
def test_the_margin_is_that_of_a_paired_t_test(count):
    before = [100 + number**2 % 7 for number in range(count)]
    exact = stats.t.ppf(0.975, count - 1) * stats.sem(before) / 100
    assert 0.998 < of_rounds([100] * count).gain_over(of_rounds(before)).margin / exact < 1.05


def test_no_answer_is_scored_at_a_temperature_fitted_to_it():
    files = tokenizer_files("gpt2", 2)
    builder = ExampleBuilder(files, files)

    def prediction(conversation, prompt, token):
        """The draft says 1 up to a temperature of 1.25, and 2 above it."""
        answer = replace(completion([prompt], [token] * 10), conversation=conversation, temperature=1.0)
        rows = ([1, 2], [0, -1.3], [0, 1.0])
        return Prediction(builder.build(answer), *(torch.tensor([row] * 10) for row in rows))

    lucky = [prediction("a", 1, 2), prediction("a", 2, 2), prediction("b", 1, 2)]
    fit = TemperatureFit([*lucky, prediction("c", 3, 5)])
    assert score(lucky[:1], lambda _: fit.best).accepted_length == 5
    assert score(lucky[:1], fit.without).accepted_length == 1
