"""Loads an exported drafter with the ``speculators`` package, and compares that model's outputs with ours."""

import importlib
import sys
from pathlib import Path
from typing import Any

from torch import Tensor

TOLERANCE = 1e-3  # relative to the largest magnitude, in float32


def load_reference(folder: Path) -> Any:
    """Load in float32 with eager attention, which needs no compiled kernels. Exits if the package is missing."""
    try:
        model_module = importlib.import_module("speculators.model")
    except ModuleNotFoundError as error:
        sys.exit(f"{error}: run `make bench NAME=interchange`, which installs speculators")
    config = importlib.import_module("speculators.config").SpeculatorModelConfig.from_pretrained(str(folder))
    config.transformer_layer_config._attn_implementation = "eager"  # how speculators selects its attention
    return model_module.SpeculatorModel.from_pretrained(str(folder), config=config).eval().float()


def outputs_match(label: str, ours: Tensor, reference: Tensor) -> bool:
    """Print the largest difference, and return whether it is within ``TOLERANCE``."""
    scale = float(ours.abs().max())
    difference = float((ours - reference).abs().max())
    print(f"{label} {list(ours.shape)}, largest magnitude {scale:.3f}, largest difference {difference:.2e}", flush=True)
    return difference <= TOLERANCE * scale
