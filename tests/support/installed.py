"""Finds optional programs. A missing one skips the test, but fails it in CI, where .ci/install has installed it."""

import os
import shutil
from typing import NoReturn

import pytest


def missing(reason: str) -> NoReturn:
    if os.environ.get("CI") == "true":
        pytest.fail(f"{reason}; CI must run this test", pytrace=False)
    pytest.skip(reason)


def program(name: str, *other_names: str) -> str:
    """Return the path of a program that has one of these names."""
    paths = filter(None, map(shutil.which, (name, *other_names)))
    return next(paths, None) or missing(f"{name} is not installed; on Debian, .ci/install installs it")
