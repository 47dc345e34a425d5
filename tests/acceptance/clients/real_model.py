"""Lets an example skip a check that the fake model cannot pass."""

import os
from unittest import SkipTest


def require_real_model() -> None:
    """Skip the calling check under the fake model, whose random text runs on to the token limit."""
    if os.environ.get("MODEL_IS_FAKE"):
        raise SkipTest
