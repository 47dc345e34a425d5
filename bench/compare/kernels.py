"""Runs ``kernel_worker`` on a checkout's kernels."""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from paceline.common.runtime.threads.compute import limit_openmp_spinning

from bench.compare.trials import Measure
from bench.lib.checkout import checkout_environment

_COMMAND = (sys.executable, "-P", str(Path(__file__).with_name("kernel_worker.py")))


@contextmanager
def start(checkout: Path) -> Iterator[dict[str, Measure]]:
    limit_openmp_spinning()  # or an idle worker's threads would slow down the next worker
    pipe = subprocess.PIPE
    with subprocess.Popen(_COMMAND, env=checkout_environment(checkout), stdin=pipe, stdout=pipe, text=True) as worker:

        def receive() -> Any:
            assert worker.stdout is not None
            if not (line := worker.stdout.readline()):
                raise RuntimeError(f"the kernel worker of {checkout} ended with exit code {worker.wait()}")
            return json.loads(line)

        def measure(name: str, _turn: int) -> float:
            print(name, file=worker.stdin, flush=True)
            return float(receive())

        yield {name: partial(measure, name) for name in receive()}
