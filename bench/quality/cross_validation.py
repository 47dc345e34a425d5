"""Routes each prompt with a classifier and a threshold that were fitted without it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np
from paceline.router.routes.classifier import LinearClassifier
from paceline.router.routes.schema import Route, RouteRule
from paceline.router.routes.selection import applicable_rules, classifier_text, select
from paceline.router.routes.training import Example, train
from paceline.types.requests import Request

EASY, HARD = "easy", "hard"
NUM_FOLDS = 10
_CLASSIFIER = "difficulty"
_SMALL, _LARGE = "small", "large"


def folds(examples: Sequence[Example]) -> Iterator[tuple[list[Example], list[int]]]:
    """Yield each fold's training examples and held-out indices. Copies of a prompt are held out together."""
    texts = dict.fromkeys(example.text for example in examples)
    fold_of = {text: index % NUM_FOLDS for index, text in enumerate(texts)}
    for fold in sorted(set(fold_of.values())):
        held_out = [index for index, example in enumerate(examples) if fold_of[example.text] == fold]
        yield [example for example in examples if fold_of[example.text] != fold], held_out


def route_held_out(examples: Sequence[Example], shares: Sequence[float]) -> dict[float, list[bool]]:
    """Return whether each prompt goes to the small model, for each share of the prompts that it is meant to get."""
    to_small = {share: [False] * len(examples) for share in shares}
    for training, held_out in folds(examples):
        classifier = train(training, (EASY, HARD))
        # A classifier is overconfident about its training prompts, so thresholds come from a second level of folds.
        probabilities = _held_out_probabilities(training)
        for share in shares:
            route = _route(float(np.quantile(probabilities, 1 - share)))
            for index in held_out:
                to_small[share][index] = _selected_model(route, classifier, examples[index].text) == _SMALL
    return to_small


def _held_out_probabilities(examples: Sequence[Example]) -> list[float]:
    probabilities = []
    for training, held_out in folds(examples):
        classifier = train(training, (EASY, HARD))
        probabilities += [classifier(examples[index].text)[EASY] for index in held_out]
    return probabilities


def _route(threshold: float) -> Route:
    rule = RouteRule(name=EASY, model=_SMALL, classifier=_CLASSIFIER, predicts=EASY, min_probability=threshold)
    return Route(model=_LARGE, rules=(rule,))


def _selected_model(route: Route, classifier: LinearClassifier, question: str) -> str:
    request = Request(messages=(("user", question),))
    rules = applicable_rules(route, request, lambda _: True)
    return select(route, rules, {_CLASSIFIER: classifier(classifier_text(request))}, lambda _: True).models[0]
