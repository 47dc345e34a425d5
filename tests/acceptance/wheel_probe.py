"""Prints, as one line of JSON, which kernels load in this environment and which tokens the demo model generates.

wheel.py runs this file by path. It imports only Paceline, so that it also works with an installed wheel.
"""

import json
from collections.abc import Callable
from typing import Any

import paceline
from paceline.common.runtime.programs.process import WARNING
from paceline.common.types.params import SamplingParams
from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.backends.cpu import native
from paceline.engine.backends.cpu.variants import Variant
from paceline.engine.backends.interface import FallbackReason
from paceline.engine.interface import Slice, StepPlan

PROMPT = tuple(range(1000, 1040))  # arbitrary tokens
NUM_TOKENS = 24
GREEDY = SamplingParams(temperature=0)


def describe_kernels(variant: Variant) -> dict[str, Any]:
    library = native.load(variant)
    error = library.why if isinstance(library, FallbackReason) else ""
    return {"identity": variant.identity, "error": error, "bundled": variant.bundled.is_file()}


def generate(log: Callable[[str], None]) -> tuple[str, list[int]]:
    """Return the engine's numerics class and its greedy tokens."""
    engine = load_engine(EngineSpec("demo", kv_tokens=1024), log).engine
    engine.reserve("a", len(PROMPT) + NUM_TOKENS)
    tokens: list[int] = []
    inputs: tuple[int, ...] = PROMPT
    for step in range(NUM_TOKENS):
        start = len(PROMPT) + len(tokens) - len(inputs)
        [[token]] = engine.step(StepPlan(step, (Slice("a", start, inputs, 1, GREEDY, len(PROMPT)),))).samples
        tokens.append(token)
        inputs = (token,)
    return engine.info.numerics_class, tokens


def main() -> None:
    kernels = {variant.name: describe_kernels(variant) for variant in native.variants()}
    log_lines: list[str] = []
    numerics_class, tokens = generate(log_lines.append)
    report = {
        "package_path": str(paceline.__path__[0]),
        "kernels": kernels,
        "numerics_class": numerics_class,
        "tokens": tokens,
        "warnings": [line for line in log_lines if line.startswith(WARNING)],
    }
    print(json.dumps(report))


if __name__ == "__main__":
    main()
