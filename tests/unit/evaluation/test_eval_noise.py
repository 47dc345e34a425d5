"""The gate of ``paceline eval`` tells a slower drafter from noise."""

import random

import pytest
from paceline.common.files.prompts import Prompt
from paceline.evaluation.baseline import Report
from paceline.evaluation.conversations import ConversationResult, PromptOptions
from paceline.evaluation.gate import Tolerances, compare
from paceline.evaluation.paired import t_quantile
from paceline.evaluation.report import DEFAULT, PLAIN, Case, Evaluation
from paceline.speculation.figures import ObservedRound
from scipy import stats

from tests.unit.cli.test_cli_eval import MODEL


def run(seed, *, speed=1.0, machine=1.0, noise=0.1, count=40, accepted=3, scores=None):
    """Each prompt has the same length and gain in every run."""
    prompts, rng = random.Random(0), random.Random(seed + 1)
    evaluation = Evaluation(speculation="auto", concurrency=1, options=PromptOptions())
    evaluation.begin(MODEL, (DEFAULT,))
    for index in range(count):
        tokens, gains = prompts.randrange(20, 128), {PLAIN: 1.0, DEFAULT: speed * prompts.uniform(1.1, 2.5)}
        rounds = (ObservedRound(4, 4, accepted, accepted + 1),)
        seconds = {name: tokens / gain / machine * rng.lognormvariate(0, noise) for name, gain in gains.items()}
        results = {name: ConversationResult((0,) * tokens, rounds, time, 0, 0) for name, time in seconds.items()}
        evaluation.prompts.append(Case("all", Prompt((str(index),)), results))
    record = evaluation.record()
    if scores:
        variants = {name: {"score": sum(row) / len(row), "by_prompt": row} for name, row in scores.items()}
        record["scores"] = {"scorer": "exact", "task_digest": "", "errors": 0, "variants": variants}
    return Report.model_validate(record)


def regressed(baseline, current, **tolerances):
    return [check.metric for check in compare(baseline, current, Tolerances(**tolerances)).regressions]


@pytest.mark.parametrize(("count", "noise"), [(40, 0.1), (40, 0.4), (5, 0.2)])
def test_unchanged_runs_pass(count, noise):
    runs = [run(seed, count=count, noise=noise) for seed in range(41)]
    assert [regressed(runs[0], other) for other in runs[1:]] == [[]] * 40


def test_a_drafter_that_is_a_fifth_slower_fails():
    assert [regressed(run(seed), run(seed + 100, speed=0.8, noise=0.05)) for seed in range(20)] == [["speedup"]] * 20


def test_one_stall_neither_fails_the_gate_nor_hides_a_slower_drafter():
    def stalled(report):
        report.turns[DEFAULT].seconds[7] *= 20
        return report

    assert regressed(run(0), stalled(run(1))) == []
    assert regressed(stalled(run(0, noise=0.05)), run(1, speed=0.8, noise=0.05)) == ["speedup"]


def test_a_faster_drafter_with_less_acceptance_passes_unless_acceptance_is_asked_for():
    faster = run(1, speed=1.4, accepted=1)
    assert regressed(run(0), faster) == []
    assert regressed(run(0), faster, acceptance=0.05) == ["acceptance_over_drafted", "tau", "committed_per_step"]


def test_a_slower_machine_matters_only_if_throughput_is_asked_for():
    assert regressed(run(0), run(1, machine=0.6)) == []
    assert regressed(run(0), run(1, machine=0.6), throughput=0.2) == ["tokens_per_second"] * 2


@pytest.mark.parametrize(("options", "note"), [({"noise": 0.5}, "vary so much"), ({"count": 3}, "was not judged")])
def test_a_gate_that_could_miss_a_slower_drafter_says_so(options, note):
    assert note in " ".join(compare(run(0, **options), run(1, **options), Tolerances()).notes)
    assert not compare(run(0), run(1), Tolerances()).notes


def test_scores_may_drop_only_by_as_much_as_the_baselines_answers_vary():
    def wrong(*numbers):
        return [float(number not in numbers) for number in range(40)]

    worse = run(1, scores={PLAIN: wrong(0, 1, 2, 3), DEFAULT: wrong(0, 1, 2, 3)})
    assert regressed(run(0, scores={PLAIN: wrong(0, 1), DEFAULT: wrong(0, 1)}), worse) == ["score"] * 2
    assert regressed(run(0, scores={PLAIN: wrong(0, 1), DEFAULT: wrong(2, 3)}), worse) == []


@pytest.mark.parametrize("degrees", [3, 7, 39])
@pytest.mark.parametrize("confidence", [0.95, 0.998])
def test_the_quantile_is_close_to_students(degrees, confidence):
    assert t_quantile(confidence, degrees) == pytest.approx(stats.t.ppf((1 + confidence) / 2, degrees), rel=0.03)
