"""Cost and task score of routing between two models, beside each alone and random routing at equal cost."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from paceline.engine.loader.footprint import footprint
from paceline.local.preflight import locate_models
from paceline.router.routes.training import Example

from bench.lib.stats import Interval
from bench.quality.bootstrap import Column, bootstrap, mean
from bench.quality.cross_validation import EASY, HARD, NUM_FOLDS, route_held_out
from bench.quality.layout import print_table
from bench.quality.problems import Problem
from bench.quality.store import Answer
from bench.quality.table import scores
from bench.speculation.pair.pairs import log_progress

SHARES = (0.25, 0.5, 0.75)
JUDGED_SHARE = 0.5  # fixed in advance, because the best of several shares would beat chance too often
_BFLOAT16_BYTES = 2


@dataclass(frozen=True, slots=True)
class Outcomes:
    """The score and the cost of each prompt's answer."""

    scores: Column
    costs: Column

    @classmethod
    def of(cls, problems: Sequence[Problem], answers: Sequence[Answer], num_parameters: float) -> Outcomes:
        num_tokens = np.array([answer.num_prompt_tokens + len(answer.tokens) for answer in answers], dtype=float)
        return cls(scores(problems, answers), num_parameters * num_tokens)


def count_parameters(model: str) -> float:
    return footprint(locate_models([model], log_progress)[model], "bfloat16").weights / _BFLOAT16_BYTES


def routed(to_small: Sequence[bool], small: Outcomes, large: Outcomes) -> Outcomes:
    return Outcomes(np.where(to_small, small.scores, large.scores), np.where(to_small, small.costs, large.costs))


def against_random(own: Outcomes, small: Outcomes, large: Outcomes) -> tuple[Interval, Interval]:
    """Return the expected score of random routing at the cost of ``own``, and by how much ``own`` exceeds it."""

    def random_score(own_saving: Column, full_saving: Column, small_scores: Column, large_scores: Column) -> float:
        probability = own_saving.sum() / full_saving.sum()  # of the small model, such that expected costs are equal
        return float(probability * small_scores.mean() + (1 - probability) * large_scores.mean())

    columns = (large.costs - own.costs, large.costs - small.costs, small.scores, large.scores)
    gain = bootstrap(lambda own_scores, *rest: own_scores.mean() - random_score(*rest), own.scores, *columns)
    return bootstrap(random_score, *columns), gain


def verdict(gain: Interval) -> str:
    if gain.low > 0:
        return "better than"
    return "worse than" if gain.high < 0 else "not shown to be better than"


def print_routing(questions: Sequence[str], small: Outcomes, large: Outcomes) -> None:
    is_easy: list[bool] = (small.scores >= large.scores).tolist()
    print(f"easy, as the small model scores at least as well: {sum(is_easy)} of {len(is_easy)}; {NUM_FOLDS} folds")
    examples = [Example(question, EASY if easy else HARD) for question, easy in zip(questions, is_easy, strict=True)]
    by_share = route_held_out(examples, SHARES)

    def row(name: str, to_small: Sequence[bool]) -> tuple[object, ...]:
        own = routed(to_small, small, large)
        cost = bootstrap(lambda costs, baseline: costs.sum() / baseline.sum(), own.costs, large.costs)
        random = against_random(own, small, large) if any(to_small) and not all(to_small) else ("", "")
        return name, sum(to_small), cost, mean(own.scores), *random

    print_table(
        ("policy", "to small", "cost relative to large", "score", "random at equal cost", "score minus random"),
        row("large alone", [False] * len(questions)),
        *(row(f"classifier, aiming at {share:.0%}", to_small) for share, to_small in by_share.items()),
        row("small alone", [True] * len(questions)),
        row("oracle, which knows the labels", is_easy),
    )
    _, gain = against_random(routed(by_share[JUDGED_SHARE], small, large), small, large)
    print(f"aiming at {JUDGED_SHARE:.0%}, the classifier is {verdict(gain)} random routing at equal cost: {gain}")
