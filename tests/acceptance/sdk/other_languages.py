"""Runs the guide's grpcurl and Node examples, with only the address replaced."""

import json
import os
import re
from pathlib import Path

from paceline_client import Client

from bench.lib import stats
from bench.lib.machine import ROOT
from tests.acceptance.sdk.environments import run
from tests.unit.documentation.pages import blocks

GUIDE = ROOT / "docs/guides/clients.md"
GUIDE_ADDRESS = "127.0.0.1:9000"
TOOLS = (ROOT / ".tools/grpcurl/bin", ROOT / ".tools/node/bin")


def check(folder: Path, address: str) -> bool:
    path = os.pathsep.join([*map(str, TOOLS), os.environ["PATH"]])

    def run_example(program: str) -> str:
        [commands] = [block for block in blocks(GUIDE, "sh") if block.startswith(program)]
        return run("sh", "-ec", commands.replace(GUIDE_ADDRESS, address), cwd=folder, PATH=path)

    with Client(address) as client:
        expected = client.generate("Once upon a time", max_tokens=20, seed=7).text
    assert expected.strip()
    (folder / "proto").symlink_to(ROOT / "proto")
    (folder / "package.json").write_text("{}")  # or npm would look for a project in the parent folders
    [script] = blocks(GUIDE, "js")
    (folder / "generate.mjs").write_text(script.replace(GUIDE_ADDRESS, address))
    events = map(json.loads, re.split(r"\n(?=\{)", run_example("grpcurl")))
    from_grpcurl = "".join(event.get("tokens", {}).get("text", "") for event in events)
    return stats.bars(
        {
            "grpcurl gets the SDK's text:": from_grpcurl == expected,
            "Node gets the SDK's text:": run_example("npm").endswith(expected.strip()),
        }
    )
