"""The SDK of each release, with that release's stubs, generates against today's server."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from bench.lib.small_cluster import small_cluster
from tests.compat.releases import unpack_release
from tests.waiting import PATIENCE_S

pytestmark = pytest.mark.e2e

SDK_PATHS = ("clients/python/paceline_client", "services/paceline/__init__.py", "services/paceline/v1")
PROMPT = [1, 2, 3]
OPTIONS = {"max_tokens": 12, "seed": 7, "ignore_eos": True}

SCRIPT = f"""
import asyncio, json, sys
import paceline.v1, paceline_client

async def generate():
    async with paceline_client.AsyncClient(sys.argv[1]) as client:
        return (await client.generate({PROMPT}, **{OPTIONS})).token_ids

with paceline_client.Client(sys.argv[1]) as client, client.stream({PROMPT}, **{OPTIONS}) as stream:
    streamed = [token.id for chunk in stream for token in chunk.tokens]
    (model,) = client.models()
print(json.dumps(dict(
    files=[paceline_client.__file__, paceline.v1.__file__],
    streamed=streamed,
    generated=asyncio.run(generate()),
    verifiers=getattr(model, sys.argv[2]),
)))
"""


@pytest.mark.parametrize(
    ("commit", "verifiers_field"),
    [
        ("6cae906", "targets"),
        ("82cfeeb", "verifiers"),
        ("58cdeba", "verifiers"),
        ("cc9e22e", "verifiers"),
        ("72f6b42", "verifiers"),
    ],
)
async def test_released_sdk_generates_the_same_tokens(commit, verifiers_field, tmp_path):
    unpack_release(commit, SDK_PATHS, tmp_path)
    async with small_cluster("fake", "fake") as (_, client):
        expected = list((await client.generate(PROMPT, **OPTIONS)).token_ids)
        (address,) = client._config.addresses
        search_path = os.pathsep.join(str(tmp_path / folder) for folder in ("services", "clients/python"))
        process = await asyncio.to_thread(
            subprocess.run,
            [sys.executable, "-c", SCRIPT, address, verifiers_field],
            env={**os.environ, "PYTHONPATH": search_path},
            cwd=tmp_path,
            capture_output=True,
            text=True,
            timeout=PATIENCE_S,
        )
    assert process.returncode == 0, process.stderr
    result = json.loads(process.stdout)
    assert all(Path(file).is_relative_to(tmp_path) for file in result["files"])
    assert len(expected) == OPTIONS["max_tokens"]
    assert result["streamed"] == result["generated"] == expected
    assert result["verifiers"] == 1
