"""The SDK of the last release, with that release's stubs, generates against today's server."""

import asyncio
import json
import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from bench.lib.checkout import RELEASE
from bench.lib.small_cluster import small_cluster
from tests.acceptance.sdk.wheels import build_wheel
from tests.compat.releases import unpack_release
from tests.support.waiting import PATIENCE_S

pytestmark = pytest.mark.e2e

PROMPT = [1, 2, 3]
OPTIONS = {"max_tokens": 12, "seed": 7, "ignore_eos": True}

SCRIPT = f"""
import asyncio, json, sys
import paceline_client

async def generate():
    async with paceline_client.AsyncClient(sys.argv[1]) as client:
        return (await client.generate({PROMPT}, **{OPTIONS})).token_ids

with paceline_client.Client(sys.argv[1]) as client, client.stream({PROMPT}, **{OPTIONS}) as stream:
    streamed = [token.id for chunk in stream for token in chunk.tokens]
    (model,) = client.models()
print(json.dumps(dict(
    files=[module.__file__ for name, module in sys.modules.items() if name.startswith("paceline") and module.__file__],
    streamed=streamed,
    generated=asyncio.run(generate()),
    verifiers=model.verifiers,
)))
"""


async def check_sdk(folder):
    async with small_cluster("fake", "fake") as (_, client):
        expected = list((await client.generate(PROMPT, **OPTIONS)).token_ids)
        (address,) = client._config.addresses
        process = await asyncio.to_thread(
            subprocess.run,
            [sys.executable, "-c", SCRIPT, address],
            env={**os.environ, "PYTHONPATH": str(folder)},
            cwd=folder,
            capture_output=True,
            text=True,
            timeout=PATIENCE_S,
        )
    assert process.returncode == 0, process.stderr
    result = json.loads(process.stdout)
    assert all(Path(file).is_relative_to(folder) for file in result["files"])
    assert len(expected) == OPTIONS["max_tokens"]
    assert result["streamed"] == result["generated"] == expected
    assert result["verifiers"] == 1


async def test_released_sdk_wheel_generates_the_same_tokens_without_the_servers_package(tmp_path):
    unpack_release(RELEASE, ["clients/python"], tmp_path)
    site = tmp_path / "site"
    with zipfile.ZipFile(build_wheel(tmp_path / "clients/python", tmp_path / "dist")) as wheel:
        wheel.extractall(site)
    await check_sdk(site)
