"""Prints the engine's part of ``paceline doctor`` as JSON. It is a subprocess, because the CLI never imports torch."""

import json
import sys
from dataclasses import asdict

import torch

from paceline.engine.backends.registry import cpu_variants, select_backend
from paceline.engine.hardware import processor


def main() -> None:
    choice = select_backend(torch.bfloat16, torch.device("cpu"))  # the defaults of an engine
    report = {
        "torch": torch.__version__,
        "cuda": torch.cuda.device_count(),
        "capability": torch.backends.cpu.get_cpu_capability(),
        "threads": torch.get_num_threads(),
        "processor": processor().name,
        "variants": cpu_variants(),
        "without": None if choice.fallback is None else asdict(choice.fallback),
        **choice.backend.report(),
    }
    sys.stdout.write(json.dumps(report) + "\n")


if __name__ == "__main__":
    main()
