"""What ``make clients`` tries is what it installs, and a client that fails or hangs is told of."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.acceptance.clients.__main__ import EXAMPLES, Tried, attempt, clients

REQUIREMENTS = EXAMPLES.with_name("requirements.txt")
EXAMPLE = """
import os
from json import loads
def works():
    assert "HOME" in os.environ and "SECRET" not in os.environ
def breaks():
    raise ValueError("no\\nway")
def _helps():
    raise AssertionError
"""


def test_every_example_has_its_package() -> None:
    lines = REQUIREMENTS.read_text().splitlines()
    packages = {line.partition("==")[0].partition("[")[0] for line in lines if not line.startswith("#")}
    assert packages - {"torch"} == set(clients())


async def test_each_thing_a_client_was_to_do_is_told(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SECRET", "key")
    tried = await attempted(tmp_path, EXAMPLE, 240)
    assert tried == [Tried("some-client", "1", "works"), Tried("some-client", "1", "breaks", "ValueError: no\nway")]
    assert [str(each).endswith(end) for each, end in zip(tried, ("works", "no: ValueError: no way"), strict=True)]


@pytest.mark.parametrize(
    ("example", "deadline_s", "wrong"),
    [
        ("import nothing_of_that_name", 240, "ended with 1"),
        ("import time\ntime.sleep(900)", 0.1, "not done after 0.1 s"),
    ],
)
async def test_a_client_that_does_not_end_well_is_told_of(
    tmp_path: Path, example: str, deadline_s: float, wrong: str
) -> None:
    assert await attempted(tmp_path, example, deadline_s) == [Tried("some-client", "1", "everything", wrong)]


async def attempted(folder: Path, example: str, deadline_s: float) -> list[Tried]:
    (folder / "some_client.py").write_text(example)
    return await attempt("some-client", "1", folder, {}, deadline_s, examples=folder, python=Path(sys.executable))
