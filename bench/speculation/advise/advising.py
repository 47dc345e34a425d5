"""Runs ``paceline advise`` as a user does, on prompts that are never served."""

import json
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from paceline.advisor.advice import Advice
from pydantic import TypeAdapter

from bench.lib.arguments import prompts
from bench.speculation.pair.workload import Prompt

_TIMEOUT_S = 3600.0


@dataclass(frozen=True, slots=True)
class Split:
    advised: Sequence[Prompt]
    served: Sequence[Prompt]  # with the kinds interleaved


def split_prompts(folder: Path, num_advised: int, num_served: int) -> Split:
    """Draw two disjoint random samples, with these numbers of prompts of each kind."""
    rng = random.Random(0)  # noqa: S311
    samples = {}
    for kind, texts in prompts(folder).items():
        unique = list(dict.fromkeys(texts))
        if len(unique) < num_advised + num_served:
            raise ValueError(f"{folder}: expected {num_advised + num_served} prompts of each kind, got {len(unique)}")
        samples[kind] = rng.sample(unique, num_advised + num_served)
    drawn = [
        Prompt(kind, texts[index], seed=index)
        for index in range(num_advised + num_served)
        for kind, texts in samples.items()
    ]
    return Split(drawn[: num_advised * len(samples)], drawn[num_advised * len(samples) :])


def run_advise(advised: Sequence[Prompt], arguments: Sequence[str]) -> tuple[Advice, float]:
    """Return the advice and the command's wall time. Nothing is reused from an earlier run."""
    with tempfile.TemporaryDirectory(prefix="paceline-advise-") as folder:
        source, result = Path(folder, "prompts.jsonl"), Path(folder, "advice.json")
        source.write_text("".join(json.dumps({"prompt": item.text, "category": item.kind}) + "\n" for item in advised))
        command = [sys.executable, "-m", "paceline.cli.main", "advise", str(source), "--no-resume", *arguments]
        started_s = time.perf_counter()
        subprocess.run(
            [*command, f"--limit={len(advised)}", f"--json={result}"], stdout=sys.stderr, check=True, timeout=_TIMEOUT_S
        )
        return TypeAdapter(Advice).validate_json(result.read_bytes()), time.perf_counter() - started_s
