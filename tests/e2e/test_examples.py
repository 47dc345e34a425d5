"""The documentation's Python examples run against a cluster with the demo model, with only the addresses replaced."""

import asyncio
import sys
from pathlib import Path

import pytest

from tests.e2e.hosting import HostedCluster
from tests.support.waiting import bounded
from tests.unit.documentation.pages import PAGES, blocks

pytestmark = [pytest.mark.e2e, pytest.mark.model]

EXAMPLES = [
    pytest.param(text, id=f"{page.stem}-{number}")
    for page in PAGES
    for number, text in enumerate(blocks(page, "python"))
]


@pytest.mark.parametrize("example", EXAMPLES)
async def test_an_example_runs(example: str, demo_cluster: HostedCluster, tmp_path: Path) -> None:
    source = example.replace("http://127.0.0.1:8000", demo_cluster.http).replace("127.0.0.1:9000", demo_cluster.address)
    script = tmp_path / "example.py"
    script.write_text(source)
    process = await asyncio.create_subprocess_exec(
        sys.executable, str(script), stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE
    )
    out, err = await bounded(process.communicate())
    assert (process.returncode, err.decode()) == (0, "")
    assert out.strip()
