"""Run by path, in whatever environment: which kernels load there and from where, and what the demo model answers.

Prints one line of JSON. Imports nothing but Paceline, so that it says what an installed one does; see wheel.py.
"""

from __future__ import annotations

import json
import sys

import paceline
from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.backends.cpu import native
from paceline.engine.interface import Slice, StepPlan
from paceline.types.params import SamplingParams

PROMPT = tuple(range(1000, 1040))  # some tokens
TOKENS = 24
GREEDY = SamplingParams(temperature=0)


def answer(told: list[str]) -> tuple[str, list[int]]:
    """The numerics class and greedy tokens. ``told``: takes what loading says."""
    engine = load_engine(EngineSpec("demo", kv_tokens=1024), told.append).engine
    engine.reserve("a", len(PROMPT) + TOKENS)
    tokens: list[int] = []
    fed: tuple[int, ...] = PROMPT
    for number in range(TOKENS):
        start = len(PROMPT) + len(tokens) - len(fed) if tokens else 0
        [[token]] = engine.step(StepPlan(number, (Slice("a", start, fed, 1, GREEDY, len(PROMPT)),))).samples
        tokens.append(token)
        fed = (token,)
    return engine.info.numerics_class, tokens


def main() -> None:
    """Load every variant, answer, tell."""
    loaded = {variant.name: native.load(variant) for variant in native.variants()}
    told: list[str] = []
    numerics_class, tokens = answer(told)
    out = {
        "paceline": str(paceline.__path__[0]),
        "kernels": {
            variant.name: {
                "identity": variant.identity,
                "why": loaded[variant.name].why if isinstance(loaded[variant.name], native.FallbackReason) else "",
                "carried": variant.bundled.is_file(),
            }
            for variant in native.variants()
        },
        "numerics_class": numerics_class,
        "tokens": tokens,
        "told": told,
    }
    sys.stdout.write(json.dumps(out) + "\n")


if __name__ == "__main__":
    main()
