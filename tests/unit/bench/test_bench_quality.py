"""The quality benchmark's saved answers, statistics, cross-validation and bars."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from paceline.router.routes.training import Example
from paceline.types.errors import InvalidRequest

from bench.lib.stats import Interval
from bench.quality import table
from bench.quality.bootstrap import bootstrap, mean
from bench.quality.client import Reply
from bench.quality.cross_validation import EASY, HARD, NUM_FOLDS, folds, route_held_out
from bench.quality.problems import Problem, generated_problems, read_problems
from bench.quality.routing import Outcomes, against_random, routed, verdict
from bench.quality.store import Answer, AnswerStore
from bench.quality.variants import Deployment, Variant, table_variants
from bench.speculation.pair.client import Response

PLAIN = Answer(
    text="It is 7.",
    tokens=[1, 2, 3, 4],
    num_prompt_tokens=6,
    is_cut_off=False,
    num_drafted=0,
    num_accepted=0,
    num_missed_drafts=0,
    is_lossy=False,
    numerics_class="a",
    commit="abc",
)
DRAFTED = replace(PLAIN, num_drafted=3, num_accepted=2)


def test_problems_are_a_prefix_and_need_one_answer_per_prompt(tmp_path: Path) -> None:
    prompts, answers = tmp_path / "prompts.jsonl", tmp_path / "answers.txt"
    prompts.write_text('{"turns": ["One?"]}\n{"turns": ["Two?"]}\n')
    answers.write_text("1\n2\n")
    assert read_problems(prompts, answers, 1) == [Problem("One?", "1")]
    answers.write_text("1\n")
    with pytest.raises(InvalidRequest, match="2 answers"):
        read_problems(prompts, answers, 1)


def test_generated_problems_repeat_so_that_saved_answers_apply() -> None:
    assert generated_problems(100)[:5] == generated_problems(5)


def test_a_saved_answer_is_found_only_with_the_same_settings(tmp_path: Path) -> None:
    store = AnswerStore(tmp_path / "new", max_tokens=8, kernels="avx2")
    variant = Variant(Deployment("target", "draft"), k=3, relaxed_acceptance=0.3)
    store.put(variant, "Why?", DRAFTED)
    assert store.get(variant, "Why?") == DRAFTED
    others = [
        replace(variant, k=2),
        replace(variant, relaxed_acceptance=0.5),
        replace(variant, deployment=Deployment("other", "draft")),
        replace(variant, deployment=Deployment("target", "other")),
        replace(variant, deployment=Deployment("target", "draft", "int8")),
    ]
    assert not any(store.get(other, "Why?") for other in others)
    assert store.get(variant, "How?") is None
    assert replace(store, max_tokens=9).get(variant, "Why?") is None
    assert replace(store, kernels="neon").get(variant, "Why?") is None


def test_no_two_rows_of_the_table_share_answers() -> None:
    assert len(set(table_variants("target", "draft", 3, 0.3).values())) == 5


@pytest.mark.parametrize(
    ("tokens", "numerics_class", "met"),
    [([1, 2, 3], "a", True), ([1, 2, 9], "a", True), ([1, 9, 3], "a", False), ([1, 2, 3], "b", False)],
)
def test_a_fresh_response_reveals_a_stale_answer(tokens: list[int], numerics_class: str, met: bool) -> None:
    reply = Reply(Response(0, tokens=tokens), record={"numerics_class": numerics_class})
    varied = Reply(Response(0, tokens=[8, 9]), record={"numerics_class": "a"})
    answers = {"plain": [PLAIN], "relaxed": [DRAFTED]}
    assert table.judge_reproduction(answers, {"plain": [reply], "relaxed": [varied]}) is met


@pytest.mark.parametrize(
    ("speculative", "relaxed", "met"),
    [
        (DRAFTED, replace(DRAFTED, tokens=[5], is_lossy=True), True),
        (DRAFTED, replace(DRAFTED, tokens=[5]), False),
        (DRAFTED, replace(DRAFTED, num_missed_drafts=1), False),
        (replace(DRAFTED, tokens=[1, 2, 3]), DRAFTED, False),
        (replace(DRAFTED, text="It is 8."), DRAFTED, False),
        (PLAIN, DRAFTED, False),
    ],
)
def test_speculation_must_happen_and_change_nothing_unmarked(speculative: Answer, relaxed: Answer, met: bool) -> None:
    assert table.judge_speculation({"plain": [PLAIN], "speculative": [speculative], "relaxed": [relaxed]}) is met


def test_the_interval_of_a_score_is_close_to_the_normal_one() -> None:
    interval = mean(np.array([0.0, 1.0] * 50))
    assert (interval.low, interval.value, interval.high) == pytest.approx((0.4, 0.5, 0.6), abs=0.011)


def test_columns_are_resampled_in_pairs() -> None:
    column = np.arange(20.0)
    assert bootstrap(lambda a, b: (a - b).mean(), column + 1, column) == Interval(1, 1, 1)


def test_an_answer_costs_all_its_tokens_times_the_parameters() -> None:
    outcomes = Outcomes.of([Problem("", "7"), Problem("", "8")], [PLAIN, PLAIN], num_parameters=3)
    assert (outcomes.scores.tolist(), outcomes.costs.tolist()) == ([1, 0], [30, 30])


def test_random_routing_matches_the_cost_and_not_the_number_of_prompts() -> None:
    small = Outcomes(np.array([1.0, 0.0] * 20), np.array([1.0, 1.0] * 20))
    large = Outcomes(np.array([1.0, 1.0] * 20), np.array([4.0, 2.0] * 20))
    # Half of the prompts bring three quarters of the saving.
    random, gain = against_random(routed([True, False] * 20, small, large), small, large)
    assert (random.value, gain.value) == pytest.approx((0.625, 0.375))


@pytest.mark.parametrize(
    ("low", "high", "start"), [(0.01, 0.2, "better"), (-0.01, 0.2, "not shown"), (-0.2, -0.01, "worse")]
)
def test_the_verdict_needs_the_whole_interval(low: float, high: float, start: str) -> None:
    assert verdict(Interval((low + high) / 2, low, high)).startswith(start)


def test_each_prompt_is_held_out_once_together_with_its_copies() -> None:
    examples = [Example(f"prompt {index % 13}", EASY) for index in range(30)]
    found = list(folds(examples))
    assert sorted(index for _, held_out in found for index in held_out) == list(range(30))
    assert not any(examples[index] in training for training, held_out in found for index in held_out)


def test_a_learnable_difficulty_is_routed_by_it() -> None:
    labels = [EASY, HARD, HARD] * NUM_FOLDS
    examples = [Example(f"{label} question {'x' * index}", label) for index, label in enumerate(labels)]
    to_small = route_held_out(examples, [1 / 3])[1 / 3]
    assert to_small == [label == EASY for label in labels]


def test_the_labels_of_a_fold_do_not_affect_its_routing() -> None:
    examples = [
        Example(f"word{'x' * index} kind{'y' * (index % 3)}", (EASY, HARD)[index % 4 > 0]) for index in range(20)
    ]
    _, held_out = next(folds(examples))
    flipped = [
        Example(text, HARD if label == EASY else EASY) if index in held_out else Example(text, label)
        for index, (text, label) in enumerate(examples)
    ]
    shares = (0.25, 0.5, 0.75)
    first, second = route_held_out(examples, shares), route_held_out(flipped, shares)
    assert all(first[share][index] == second[share][index] for share in shares for index in held_out)
