"""Records of an earlier numerics class say which class they need, and its prefixes are not reused."""

import asyncio
import json
import shutil
from pathlib import Path

import pytest
import torch
from paceline.cli.provenance.replay import replay
from paceline.engine.kv_cache.prefix import hash_prompt, make_salt
from paceline.engine.kv_cache.sizes import PAGE
from paceline.engine.numerics import numerics_class
from paceline_client import Client, Speculation

from tests.models.engine_tiny import random_tokens, tiny_engine
from tests.models.test_engine_fusion import FAMILIES
from tests.models.test_engine_native import kernels_or_skip
from tests.unit.cli.cli_scripted import Scripted
from tests.unit.cli.provenance.kit import ended, run, watched

FORMATS = Path(__file__).parent / "formats"


@pytest.mark.parametrize(("release", "version"), [("82cfeeb", "0.1.0"), ("58cdeba", "0.2.0"), ("cc9e22e", "0.3.0")])
async def test_a_released_log_names_the_class_that_it_needs(release, version, tmp_path):
    record = f"packed --folder {shutil.copytree(FORMATS / release / 'audit', tmp_path / 'audit')}"
    for command in ("audit", "failures"):
        assert "needs numerics class class-a;" in (await run(f"{command} {record}")).stdout
        assert json.loads((await run(f"{command} {record} --json")).stdout)["numerics_classes"] == ["class-a"]
    with Scripted() as server, Client(server.address) as client:
        served = client.generate("abc").started.numerics_class
        replayed = await run(f"replay {record} --address {server.address}")
    assert replayed.exit_code == 1
    assert f"class class-a is sure to reproduce this record; the server has {served}\n" in replayed.stdout
    assert f"run paceline {version} as deployed at 2026-12-" in replayed.stdout


@pytest.mark.parametrize(
    ("classes", "changes", "expected"),
    [
        (["old", "old"], {}, "identical: 2 tokens\n  only numerics class old is"),
        (["old", "class-a"], {}, "class old, then class-a is"),
        (["old", "old"], {"model": "retired"}, "class old is sure to reproduce this record\n"),
    ],
)
async def test_replay_names_another_class_even_if_nothing_diverges(classes, changes, expected, tmp_path):
    async with watched(tmp_path) as env:
        await env.client.generate("abc", max_tokens=2, request_id="r", speculation=Speculation("off"))
        (response,) = await ended(tmp_path, "r")
        response.request |= changes
        rounds = zip(response.rounds, classes, strict=True)
        response.rounds = [(record, pairing | {"numerics_class": name}) for (record, pairing), name in rounds]
        with Client(env.address) as client:
            identical, report = await asyncio.to_thread(replay, client, response)
    assert identical == (not changes)
    assert expected in report


@pytest.mark.parametrize(("family", "fused_in_58cdeba"), [("smollm3", "1"), ("qwen3", "0"), ("phi3", "0")])
def test_fusing_more_layers_changes_the_key_of_every_stored_page(family, fused_in_58cdeba):
    kernels_or_skip(torch.bfloat16)
    engine = tiny_engine(FAMILIES[family], torch.bfloat16)
    tokens = random_tokens(0, engine.blocks.tokens + 1)

    def hashes(fused_layers):
        name = numerics_class(engine.info.numerics | {"fused_layers": fused_layers})
        return set(hash_prompt(make_salt(name, "tenant", page=PAGE), tokens[:-1], PAGE))

    looked_up = set(hash_prompt(make_salt(engine.blocks.numerics_class, "tenant", page=PAGE), tokens[:-1], PAGE))
    assert looked_up == hashes("2") != set()
    assert looked_up.isdisjoint(hashes(fused_in_58cdeba))
