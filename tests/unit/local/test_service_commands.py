"""A local cluster starts modules that exist."""

from importlib.util import find_spec

import pytest
from paceline.local.spec import ClusterSpec


@pytest.mark.parametrize("service", ["router", "verifier", "draft", "learner"])
def test_the_default_command_names_a_runnable_package(service):
    assert find_spec(f"{ClusterSpec().commands[service][-1]}.__main__")
