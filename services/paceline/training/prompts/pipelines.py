"""Generates filter-map-reduce problems. The stages themselves compute the examples, so these are always correct."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from random import Random
from typing import Any

from paceline.training.prompts.pipeline_stages import (
    INTEGER_FILTERS,
    INTEGER_MAPS,
    INTEGER_REDUCERS,
    WORD_FILTERS,
    WORD_MAPS,
    WORD_REDUCERS,
    Stage,
)
from paceline.training.prompts.problems import Problem
from paceline.training.prompts.resources import load_lines

_MAX_ATTEMPTS = 50  # attempts to draw example inputs; nearly every one succeeds


@dataclass(frozen=True, slots=True)
class InputType:
    parameters: tuple[str, ...]  # candidate names for the parameter
    annotation: str
    source: str  # how the docstring describes the input
    plural: str  # the noun for its elements
    elements: Callable[[Any], Sequence[Any]]
    draw: Callable[[Random], Any]
    filters: tuple[Stage, ...]
    maps: tuple[Stage, ...]


def _integers(rng: Random) -> list[int]:
    low, high = rng.choice(((-20, 60), (-9, 9), (0, 30), (-99, 120)))
    return [rng.randint(low, high) for _ in range(rng.randint(3, 7))]


def _words(rng: Random) -> list[str]:
    return rng.sample(load_lines("vocabulary"), rng.randint(2, 5))


def _word_counts(rng: Random) -> dict[str, int]:
    return {word: rng.randint(-5, 40) for word in _words(rng)}


_INPUT_TYPES = (
    InputType(
        ("numbers", "values", "nums", "readings", "scores"), "list[int]", "a list of integers", "numbers",
        list, _integers, INTEGER_FILTERS, INTEGER_MAPS,
    ),
    InputType(
        ("n", "limit", "top"), "int", "the integers from -{0} up to and including {0}", "numbers",
        lambda n: range(-n, n + 1), lambda rng: rng.randint(5, 30), INTEGER_FILTERS, INTEGER_MAPS,
    ),
    InputType(
        ("matrix", "rows", "table"), "list[list[int]]", "a list of lists of integers, read row by row", "numbers",
        lambda rows: [x for row in rows for x in row],
        lambda rng: [_integers(rng)[:3] for _ in range(rng.randint(1, 3))],
        INTEGER_FILTERS, INTEGER_MAPS,
    ),
    InputType(
        ("text", "line", "numbers"), "str", "a string of integers separated by spaces", "numbers",
        lambda text: [int(x) for x in text.split()], lambda rng: " ".join(map(str, _integers(rng))),
        INTEGER_FILTERS, INTEGER_MAPS,
    ),
    InputType(
        ("stock", "table", "balance"), "dict[str, int]", "a dictionary", "values",
        lambda table: list(table.values()), _word_counts, INTEGER_FILTERS, INTEGER_MAPS,
    ),
    InputType(
        ("words", "names", "items", "labels"), "list[str]", "a list of non-empty words", "words",
        list, _words, WORD_FILTERS, WORD_MAPS,
    ),
    InputType(
        ("sentence", "text", "phrase"), "str", "a sentence without punctuation", "words",
        str.split, lambda rng: " ".join(_words(rng)), WORD_FILTERS, WORD_MAPS,
    ),
    InputType(
        ("stock", "ages", "table"), "dict[str, int]", "a dictionary", "keys",
        list, _word_counts, WORD_FILTERS, WORD_MAPS,
    ),
)  # fmt: skip

_SENTENCES = (
    "From {source}, take the {chosen}{change} and return {result}.",
    "Given {source}, pick the {chosen}{change}, and return {result}.",
    "Look at {source}. Take only the {chosen}{change}, and return {result}.",
    "In {source}, find the {chosen}{change}, then return {result}.",
    "You are given {source}. Select the {chosen}{change} and return {result}.",
)

_GENERIC_NAMES = ("process_{}", "summarize_{}", "select_{}", "collect_{}", "filtered_{}", "report_{}", "reduce_{}")


def random_problem(rng: Random) -> Problem:
    input_type = rng.choice(_INPUT_TYPES)
    parameter = rng.choice(input_type.parameters)
    chosen = rng.choice(input_type.filters)
    change = rng.choice(input_type.maps)
    numeric = isinstance(change.apply(7 if input_type.filters is INTEGER_FILTERS else "word"), int)
    result, annotation = rng.choice(INTEGER_REDUCERS if numeric else WORD_REDUCERS)

    def solve(value: Any) -> Any:
        return result.apply([change.apply(element) for element in input_type.elements(value) if chosen.apply(element)])

    if rng.random() < 0.8:
        name = "_".join(filter(None, (result.name, change.name, chosen.name, input_type.plural)))
    else:
        name = rng.choice(_GENERIC_NAMES).format(input_type.plural)
    description = rng.choice(_SENTENCES).format(
        chosen=chosen.description.format(input_type.plural),
        source=input_type.source.format(parameter),
        change=f", {change.description}" if change.description else "",
        result=result.description,
    )
    examples = [(f"{name}({value!r})", repr(solve(value))) for value in _example_inputs(rng, input_type, chosen)]
    if len(examples) < 2:
        return random_problem(rng)  # the filter rejects every element of this input type
    return Problem(name, ((parameter, input_type.annotation),), annotation, description, tuple(examples))


def _example_inputs(rng: Random, input_type: InputType, chosen: Stage) -> list[Any]:
    """Draw two or three inputs in which at least one element passes the filter."""
    count = rng.choice((2, 2, 3))
    inputs: list[Any] = []
    for _ in range(_MAX_ATTEMPTS):
        value = input_type.draw(rng)
        if value not in inputs and any(map(chosen.apply, input_type.elements(value))):
            inputs.append(value)
        if len(inputs) == count:
            break
    return inputs
