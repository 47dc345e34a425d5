"""The recommendation follows what was run, and says when that decides nothing."""

import random
import subprocess
import sys
import time
from dataclasses import replace

import pytest
from paceline.common.runtime.machine.other_programs import OtherPrograms
from paceline.common.runtime.machine.resources import available_cpus
from paceline.evaluation.advisor.advice import DrafterOption, TrainingPlan
from paceline.evaluation.advisor.confirmation import finalists
from paceline.evaluation.advisor.contest import PLAIN, Contest
from paceline.evaluation.advisor.recommendation import Constraints, fitting_options, recommend
from paceline.evaluation.advisor.report.terminal import render_text

from tests.unit.evaluation.advisor.sample_advice import sample_advice
from tests.unit.evaluation.advisor.test_advisor_decisions import LARGE, NGRAM, SMALL, TARGET, prediction

# The prediction favours the wrong draft model.
PREDICTIONS = prediction(NGRAM, {1: 1.1}), prediction(SMALL, {1: 1.2}), prediction(LARGE, {1: 1.56})


def contest(gains, turns=40, noise=0.1, *, was_busy=False):
    rng, gains = random.Random(0), {PLAIN: 1.0, **gains}
    running = Contest([NGRAM, SMALL, LARGE])
    for _ in range(turns):
        tokens = rng.randrange(20, 100)
        running.add_turn(
            {name: (tokens, tokens / gains[name] * rng.lognormvariate(0, noise)) for name in running.running}
        )
    return running.result(was_busy=was_busy)


def advised(confirmation):
    chosen = recommend(TARGET, PREDICTIONS, Constraints(1), TrainingPlan(1.0, 1, 1), confirmation=confirmation)
    return chosen, render_text(replace(sample_advice(), recommendation=chosen, confirmation=confirmation))


def test_the_fastest_in_the_run_is_recommended_with_its_measured_gain():
    confirmation = contest({"ngram": 1.1, "small": 1.7, "large": 1.0})
    chosen, text = advised(confirmation)
    assert (chosen.candidate, chosen.doubt, chosen.is_measured) == (SMALL, "", True)
    assert chosen.gain.low < 1.7 < chosen.gain.high < 1.85
    assert "Recommendation: Speculate with small" in text
    assert [each.turns for each in confirmation.candidates] == [40, 8, 8]


@pytest.mark.parametrize(
    ("gains", "options", "doubt"),
    [
        ((1.1, 1.5, 1.5), {}, "may be as fast as"),
        ((1.1, 1.7, 1.0), {"was_busy": True}, "other programs were using"),
        ((1.1, 1.7, 1.0), {"turns": 3}, "too few requests"),
        ((0.9, 0.3, 0.3), {"turns": 6, "noise": 0.4}, "no faster than plain decoding"),
    ],
)
def test_it_says_when_it_cannot_tell(gains, options, doubt):
    chosen, text = advised(contest(dict(zip(("ngram", "small", "large"), gains, strict=True)), **options))
    assert doubt in chosen.doubt
    assert "Recommendation: Cannot tell" in text


def test_a_predicted_gain_that_the_run_does_not_show_is_not_recommended():
    chosen, _ = advised(contest({"ngram": 0.97, "small": 0.97, "large": 0.9}, noise=0.03))
    assert (chosen.action, chosen.doubt) == ("do not speculate", "")


def test_a_recommendation_that_was_not_run_says_so():
    chosen, text = advised(None)
    assert (chosen.is_measured, "has not been run" in chosen.reason, "Measured" in text) == (False, True, False)


def test_lookups_and_up_to_three_models_that_could_be_the_best_are_run():
    def names(*gains):
        models = [prediction(DrafterOption(f"m{rank}", "model"), {1: gain}) for rank, gain in enumerate(gains)]
        return [option.name for option, _ in finalists(fitting_options([PREDICTIONS[0], *models], Constraints(1)))]

    assert names(1.9, 2.0, 1.3) == ["m1", "m0", "ngram"]
    assert names(2.0, 1.99, 1.98, 1.97) == ["m0", "m1", "m2", "ngram"]


def test_a_program_that_is_not_a_descendant_takes_from_the_free_cpus():
    measure = (
        "import time; from paceline.common.runtime.machine.other_programs import OtherPrograms\n"
        "others = OtherPrograms(); print(flush=True); input(); print(others.free_cpus())"
    )
    with subprocess.Popen([sys.executable, "-c", measure], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        child.stdout.readline()
        own, started_s, cpu_s = OtherPrograms(), time.monotonic(), time.process_time()
        while time.process_time() < cpu_s + 0.5:
            pass
        share = 0.5 / (time.monotonic() - started_s)
        assert own.free_cpus() > 0.7 * share
        assert float(child.communicate(b"\n")[0]) < len(available_cpus()) - 0.5 * share
