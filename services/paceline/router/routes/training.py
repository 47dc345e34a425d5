"""Trains the built-in classifier."""

import zlib
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from paceline.common.types.errors import InvalidRequest
from paceline.router.routes.classifier import MAX_CLASSES, LinearClassifier, features

MIN_EXAMPLES_PER_CLASS = 5
_HELD_OUT_ONE_IN = 5
_STEPS = 200
_LEARNING_RATE = 2.0
_MOMENTUM = 0.9
_L2_PENALTY = 0.1  # on the summed loss, so that it matters less with more examples
_DIGITS = 4


class Example(NamedTuple):
    text: str
    label: str


def split(examples: Sequence[Example]) -> tuple[list[Example], list[Example]]:
    """Return training and held-out examples. The split is by a hash of the text, so duplicates stay on one side."""
    parts: tuple[list[Example], list[Example]] = ([], [])
    for example in examples:
        parts[zlib.crc32(example.text.encode("utf-8", "replace")) % _HELD_OUT_ONE_IN == 0].append(example)
    return parts


def check_classes(counts: dict[str, int]) -> None:
    """Raise InvalidRequest unless there are enough classes and examples to train on."""
    if not 2 <= len(counts) <= MAX_CLASSES:
        hint = "give each prompt a `category`, or pass a folder with one file per class"
        raise InvalidRequest("PROMPTS", expected=f"2 to {MAX_CLASSES} classes", got=sorted(counts), hint=hint)
    for label, count in counts.items():
        if count < MIN_EXAMPLES_PER_CLASS:
            raise InvalidRequest("PROMPTS", expected=f"{MIN_EXAMPLES_PER_CLASS} or more of class {label!r}", got=count)


def train(examples: Sequence[Example], classes: Sequence[str]) -> LinearClassifier:
    """Minimise the penalised cross-entropy by full-batch gradient descent. The result is deterministic."""
    found = [features(example.text) for example in examples]
    lengths = np.array([len(row) for row in found])
    used, columns = np.unique(np.concatenate(found), return_inverse=True)
    rows = np.repeat(np.arange(len(examples)), lengths)
    values = (1 / np.sqrt(lengths))[rows]
    targets = np.array([[example.label == name for example in examples] for name in classes], dtype=float)
    parameters = np.zeros((len(classes), len(used) + 1))  # the last column is the bias
    velocity = np.zeros_like(parameters)
    for _ in range(_STEPS):
        weights, bias = parameters[:, :-1], parameters[:, -1:]
        scores = bias + np.array([np.bincount(rows, row[columns] * values) for row in weights])
        odds = np.exp(scores - scores.max(axis=0))
        errors = odds / odds.sum(axis=0) - targets
        gradient = np.array([np.bincount(columns, row[rows] * values) for row in errors]) + _L2_PENALTY * weights
        velocity = _MOMENTUM * velocity + np.column_stack([gradient, errors.sum(axis=1)]) / len(examples)
        parameters -= _LEARNING_RATE * velocity
    *feature_weights, class_bias = parameters.round(_DIGITS).T.tolist()
    weights_by_hash = dict(zip(used.tolist(), feature_weights, strict=True))
    return LinearClassifier(classes=tuple(classes), bias=class_bias, weights=weights_by_hash)


def accuracy(classifier: LinearClassifier, examples: Sequence[Example]) -> float:
    predictions = (classifier(example.text) for example in examples)
    pairs = zip(predictions, examples, strict=True)
    return sum(max(found, key=found.__getitem__) == example.label for found, example in pairs) / len(examples)
