"""Runs a verifier that logs each step: ``logged_verifier.py LOG FLAG ARGUMENTS...``.

While the file FLAG exists, every step is followed by a delay. Its content is the delay's share of the step.
"""

import runpy
import sys
import time
from pathlib import Path
from typing import Any

from paceline.common.runtime.threads.compute import limit_openmp_spinning


def main() -> None:
    limit_openmp_spinning()
    from paceline.engine import isolation  # noqa: PLC0415  # imports torch

    log, flag = Path(sys.argv.pop(1)), Path(sys.argv.pop(1))
    step = isolation.step
    with log.open("a", buffering=1) as lines:

        def logged_step(engine: Any, plan: Any) -> Any:
            result = step(engine, plan)
            num_sampled = sum(piece.samples for piece in plan.slices)
            print(plan.rows, num_sampled, len(plan.slices), result.duration_s, file=lines)
            if flag.exists():
                time.sleep(float(flag.read_text()) * result.duration_s)
            return result

        isolation.step = logged_step
        runpy.run_module("paceline.verifier", run_name="__main__")


if __name__ == "__main__":
    main()
