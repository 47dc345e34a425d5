"""Paths as users write them."""

import os
from pathlib import Path


def expand_path(name: str) -> Path:
    return Path(os.path.expanduser(name))  # unlike Path.expanduser, never raises for an unknown user
