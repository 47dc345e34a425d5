"""``make clients`` installs the package of every example, and reports clients that fail or hang."""

import sys
from pathlib import Path

import pytest

from tests.acceptance.clients.__main__ import EXAMPLES, TOOL_LOOPS, CheckResult, client_packages, run_client

REQUIREMENTS = sorted(EXAMPLES.parent.glob("requirements*.txt"))
EXAMPLE = """
import os
from json import loads
def works():
    assert "HOME" in os.environ and "SECRET" not in os.environ
def breaks():
    raise ValueError("no\\nway")
def needs_a_real_model():
    from real_model import require_real_model
    os.environ["MODEL_IS_FAKE"] = "1"
    require_real_model()
def _helper():
    raise AssertionError
"""


async def run_source(folder: Path, source: str, deadline_s: float) -> list[CheckResult]:
    (folder / "some_client.py").write_text(source)
    return await run_client("some-client", "1", folder, {}, deadline_s, examples=folder, python=Path(sys.executable))


def test_every_example_has_its_package() -> None:
    lines = [line for path in REQUIREMENTS for line in path.read_text().splitlines()]
    packages = {line.partition("==")[0].partition("[")[0] for line in lines if not line.startswith("#")}
    assert packages - {"torch"} == {*client_packages(), *client_packages(TOOL_LOOPS)} - {"paceline"}


async def test_every_public_function_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SECRET", "key")
    passed, failed, skipped = await run_source(tmp_path, EXAMPLE, 240)
    assert passed == CheckResult("some-client", "1", "works")
    assert failed == CheckResult("some-client", "1", "breaks", "ValueError: no\nway")
    assert str(passed).endswith("works")
    assert str(failed).endswith("FAILED: ValueError: no way")
    assert str(skipped).endswith("skipped")


@pytest.mark.parametrize(
    ("source", "deadline_s", "error"),
    [
        ("import nothing_of_that_name", 240, "exit code 1"),
        ("import time\ntime.sleep(900)", 0.1, "timed out after 0.1 s"),
    ],
)
async def test_a_crash_or_timeout_is_reported(tmp_path: Path, source: str, deadline_s: float, error: str) -> None:
    assert await run_source(tmp_path, source, deadline_s) == [CheckResult("some-client", "1", "whole example", error)]
