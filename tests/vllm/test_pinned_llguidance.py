"""Repeats the grammar tests whose outcome differs with the llguidance release that vLLM pins."""

import pytest

from tests.unit.engine.test_array_bounds import TestHugeBounds  # noqa: F401

pytestmark = pytest.mark.quick
