"""Function completion from a signature and docstring: model-written problems, and generated pipeline problems."""

import ast
import re
from collections.abc import Iterator
from functools import cache
from random import Random

from paceline.training.prompts import GeneratedConversation, pipelines
from paceline.training.prompts.mixing import interleave, repeatedly, shuffled
from paceline.training.prompts.problems import Problem, render_prompt
from paceline.training.prompts.resources import load_text

_EXAMPLE = re.compile(r"^>>> (.*)\n(.*)$", re.MULTILINE)


def conversations(rng: Random) -> Iterator[GeneratedConversation]:
    generated = repeatedly(lambda: render_prompt(rng, pipelines.random_problem(rng)))
    return interleave(rng, (3.0, _fixed_prompts(rng)), (2.0, generated))


def _fixed_prompts(rng: Random) -> Iterator[GeneratedConversation]:
    while True:
        for problem in shuffled(rng, fixed_problems()):
            yield render_prompt(rng, problem)


@cache
def fixed_problems() -> tuple[Problem, ...]:
    """Parse the model-written problems. The file also holds their solutions, which no prompt shows."""
    tree = ast.parse(load_text("functions"))
    return tuple(_parse_problem(node) for node in tree.body if isinstance(node, ast.FunctionDef))


def _parse_problem(node: ast.FunctionDef) -> Problem:
    docstring = ast.get_docstring(node) or ""
    description, _, _ = docstring.partition(">>>")
    return Problem(
        node.name,
        tuple((parameter.arg, _annotation_text(parameter.annotation)) for parameter in node.args.args),
        _annotation_text(node.returns),
        " ".join(description.split()),
        tuple(_EXAMPLE.findall(docstring)),
    )


def _annotation_text(annotation: ast.expr | None) -> str:
    return "Any" if annotation is None else ast.unparse(annotation)
