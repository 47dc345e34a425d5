"""How long the threads of a worker's parallel regions wait before they sleep."""

import os
import subprocess
import sys

import pytest

SHOW = "import {module}, os; print(os.environ.get('GOMP_SPINCOUNT'))"


def shown(module: str, **environment: str) -> str:
    """Return the OpenMP spin count of a process that imported a module."""
    inherited = {name: value for name, value in os.environ.items() if name not in ("GOMP_SPINCOUNT", "OMP_WAIT_POLICY")}
    command = [sys.executable, "-c", SHOW.format(module=module)]
    done = subprocess.run(command, env={**inherited, **environment}, capture_output=True, text=True, check=True)
    return done.stdout.strip()


@pytest.mark.parametrize("package", ["verifier", "draft", "training"])
def test_spin_count_is_set_before_torch_loads(package: str) -> None:
    assert int(shown(f"paceline.{package}")) < 1000
    loaded = subprocess.run(
        [sys.executable, "-c", f"import paceline.{package}, sys; print('torch' in sys.modules)"],
        capture_output=True,
        text=True,
        check=True,
    )
    assert loaded.stdout.strip() == "False"


def test_existing_openmp_settings_are_kept() -> None:
    assert shown("paceline.verifier", GOMP_SPINCOUNT="77") == "77"
    assert shown("paceline.verifier", OMP_WAIT_POLICY="active") == "None"


def test_adapt_can_still_choose_its_own_spin_count_after_its_imports() -> None:
    program = (
        "import os, sys, paceline.training.learner.offline.__main__ as adapt; adapt.limit_openmp_spinning(7); "
        "import paceline.verifier; print(os.environ['GOMP_SPINCOUNT'], 'torch' in sys.modules)"
    )
    environment = {name: value for name, value in os.environ.items() if name != "OMP_WAIT_POLICY"}
    assert subprocess.check_output([sys.executable, "-c", program], env=environment, text=True) == "7 False\n"
