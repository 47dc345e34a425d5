"""Function completion problems: their examples are correct, and a prompt never shows the solution."""

import ast
import doctest
import re
from collections.abc import Callable
from random import Random

import pytest
from paceline.training.prompts import pipelines, prompts
from paceline.training.prompts.docstrings import fixed_problems
from paceline.training.prompts.problems import Problem
from paceline.training.prompts.resources import load_text


def test_examples_of_fixed_problems_are_correct() -> None:
    solved: dict[str, object] = {}
    exec(compile(load_text("functions"), "functions.txt", "exec"), solved)
    runner = doctest.DocTestRunner(verbose=False)
    problems = fixed_problems()
    assert len(problems) >= 160
    assert len({item.name for item in problems}) == len(problems)
    for item in problems:
        source = "".join(f">>> {call}\n{result}\n" for call, result in item.examples)
        runner.run(doctest.DocTestParser().get_doctest(source, solved, item.name, None, 0), clear_globs=False)
        assert len(item.examples) >= 2
    assert runner.summarize(verbose=False).failed == 0


REFERENCE_SOLUTIONS: dict[str, Callable[[list[int]], object]] = {
    "sum_of_squared_even_numbers": lambda v: sum(x * x for x in v if x % 2 == 0),
    "sum_of_odd_numbers": lambda v: sum(x for x in v if x % 2),
    "sum_of_positive_numbers": lambda v: sum(x for x in v if x > 0),
    "largest_two_digit_numbers": lambda v: max((x for x in v if 9 < abs(x) < 100), default=0),
    "sorted_negated_even_numbers": lambda v: sorted(-x for x in v if x % 2 == 0),
    "sorted_odd_numbers": lambda v: sorted(x for x in v if x % 2),
    "descending_large_numbers": lambda v: sorted((x for x in v if x > 20), reverse=True),
    "backwards_multiple_of_five_numbers": lambda v: [x for x in reversed(v) if x % 5 == 0],
    "distinct_last_digit_even_numbers": lambda v: len({abs(x) % 10 for x in v if x % 2 == 0}),
    "first_three_positive_numbers": lambda v: [x for x in v if x > 0][:3],
}


def test_pipeline_examples_match_reference_solutions() -> None:
    rng, checked = Random(0), 0
    for item in (pipelines.random_problem(rng) for _ in range(10_000)):
        if item.name in REFERENCE_SOLUTIONS and item.parameters[0][1] == "list[int]":
            for call, result in item.examples:
                values = ast.literal_eval(call.removeprefix(item.name))
                assert ast.literal_eval(result) == REFERENCE_SOLUTIONS[item.name](values)
                checked += 1
    assert checked >= 10


@pytest.mark.parametrize("seed", range(300))
def test_pipeline_problem_is_well_formed(seed: int) -> None:
    problem = pipelines.random_problem(Random(seed))
    assert isinstance(problem, Problem)
    assert problem.name.isidentifier()
    assert 2 <= len(problem.examples) <= 3
    assert not re.search(r"[{}]|, ,|  |\.\.", problem.text)
    for call, result in problem.examples:
        ast.parse(call)
        assert result != "None"


def test_prompt_ends_before_the_function_body() -> None:
    for item in prompts("code-docstring", 400, 0):
        code = item["turns"][0].split("```")[1].removeprefix("python\n")
        module = ast.parse(code)
        (function,) = (node for node in module.body if isinstance(node, ast.FunctionDef))
        assert len(function.body) == 1
        assert ast.get_docstring(function)
