"""Child processes import nothing from the working directory."""

import os
import re
import subprocess
import sys
from pathlib import Path

import paceline
import pytest
from paceline.common.runtime.programs.interpreter import module_command
from paceline.vllm_adapter.environment import DEFAULTS

SPAWNING = """
import multiprocessing
if __name__ == "__main__":
    child = multiprocessing.get_context("spawn").Process(target=exec, args=("import json; print('spawned')",))
    child.start()
    child.join()
"""


@pytest.fixture
def run(tmp_path):
    for name in ("json", "multiprocessing"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit('imported from the working directory')")
    (tmp_path / "input.txt").write_text("7")
    return lambda command, **variables: subprocess.check_output(command, cwd=tmp_path, env=os.environ | variables)


def test_a_child_reads_relative_paths_but_no_modules(run):
    assert run(module_command("json.tool", "input.txt")) == b"7\n"


def test_pythonpath_applies_and_spawned_grandchildren_are_covered(run, tmp_path):
    (tmp_path / "plugins").mkdir()
    (tmp_path / "plugins/mine.py").write_text(SPAWNING)
    assert run(module_command("mine"), PYTHONPATH="plugins") == b"spawned\n"


def test_the_commands_that_vllm_builds_are_covered(run):
    assert run([sys.executable, "-m", "json.tool", "input.txt"], **DEFAULTS) == b"7\n"


def test_no_other_source_file_builds_such_a_command():
    files = Path(paceline.__file__).parent.rglob("*.py")
    pattern = re.compile(r'(?<!"python", )"-m",|sys\.executable,\s+"-c"')  # "python" starts advice that is only printed
    assert [file.name for file in files if pattern.search(file.read_text())] == ["interpreter.py"]
