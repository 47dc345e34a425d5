"""The prefixes that releases stored from vLLM are loaded. See tests/compat/formats/README.md."""

import json
import shutil
from contextlib import closing
from dataclasses import replace
from importlib.metadata import version
from pathlib import Path

import numpy as np
import pytest
from paceline.common.types.images import ImageSpan
from paceline.engine import numerics
from paceline.engine.loader.resolver import LocalModel
from paceline.speculation.step_shape import StepPrices, StepProfile
from paceline.v1.verifier_pb2 import ImageChunk
from paceline.verifier.tiers.engine_cache import BlockRecords
from paceline.vllm_adapter import loading
from transformers import AutoModelForCausalLM

from bench.lib.machine import ROOT
from tests.support.waiting import PATIENCE_S
from tests.unit.verifier.verifier_kit import opening
from tests.vllm.cache_kit import ARGS, Target, new_verifier, start_saved, tokens_of
from tests.vllm.kit import verifier_config

pytestmark = [
    pytest.mark.skipif(version("vllm") != "0.35.0", reason="each release of vLLM has its own numerics class"),
    pytest.mark.filterwarnings("ignore:`torch.jit.script_method` is deprecated"),  # imported for vLLM's heads
]


async def values_of_full_blocks(verifier, source, end):
    """A few tokens would not reveal every change of layout, and none in a head's pages."""
    chain = verifier.chain(source)
    allocate = verifier.tiers.memory.allocate
    blocks = [BlockRecords(keyed.block, list(map(allocate, keyed.links))) for keyed in chain.full_blocks(0, end)]
    copied = await verifier.service._executor._kv_connector._engine.new_prefix(chain).read(blocks)
    assert copied.num_blocks == len(blocks)
    return np.concatenate([np.frombuffer(record.payload, np.float32) for _, records in blocks for record in records])


@pytest.mark.quick
async def test_a_request_continues_from_the_folder_that_the_release_wrote(tmp_path, monkeypatch):
    monkeypatch.setattr(numerics, "numerics_class", lambda _: "class-a")  # the real one depends on the machine
    shutil.unpack_archive(ROOT / "tests/compat/formats/7b9ca38/vllm.zip", tmp_path)
    folder = tmp_path / "model"
    settings = verifier_config(folder, *ARGS)
    with closing(loading.start(settings, LocalModel(folder, "tiny"))) as engine:
        engine.prices = StepPrices(StepProfile(((1, PATIENCE_S),)))  # so that loading always beats computing
        target = Target(engine, AutoModelForCausalLM.from_pretrained(folder), folder)
        source, expected = target.request(2, max_tokens=6, temperature=0)
        blocks = []
        for prefixes, cached in (("prefixes", 128), ("empty", 0)):
            async with new_verifier(target, folder=str(tmp_path / prefixes)) as verifier:
                await verifier.until_tiers_are_up()
                assert await verifier.generate(source, expected) == (expected, cached)
                blocks.append(await values_of_full_blocks(verifier, source, 128))
    np.testing.assert_allclose(*blocks, atol=1e-3)


@pytest.mark.parametrize("case", ["head", "windows", "states", "images"])
async def test_a_request_continues_from_each_kind_of_stored_kv_cache(case, tmp_path, monkeypatch):
    shutil.unpack_archive(ROOT / f"tests/compat/formats/c02a330/vllm-{case}.zip", tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(numerics, "numerics_class", lambda _: "class-a")  # the real one depends on the machine
    released = json.loads((tmp_path / "expected.json").read_text())
    images = (ImageSpan(bytes(32), *released["image"]),) if released["image"] else ()
    source = opening(tokens=released["prompt"], images=images, max_tokens=len(released["output"]))
    source = replace(source, sampling=replace(source.sampling, logprobs=1))
    blocks = []
    with start_saved(Path("target"), None, *released["args"]) as target:
        for prefixes, cached in (("prefixes", released["cached"]), ("empty", 0)):
            async with new_verifier(target, folder=prefixes) as verifier:
                await verifier.until_tiers_are_up()
                bound = source
                if images:
                    pixels = {"width": 32, "height": 32, "rgb": bytes(range(256)) * 12}
                    chunk = ImageChunk(cache_scope=source.cache_scope, digest=bytes(32), **pixels)
                    await verifier.stub.PutImage(iter([chunk]), timeout=PATIENCE_S)
                    bound = verifier.service._images().bind(source)
                verdicts = await verifier.rounds(source)
                logprobs = [token.logprob for verdict in verdicts for token in verdict.logprobs]
                assert (verdicts[0].cached, tokens_of(verdicts)) == (cached, released["output"])
                assert logprobs == pytest.approx(released["logprobs"], abs=2e-4)
                blocks.append(await values_of_full_blocks(verifier, bound, released["cached"]))
    np.testing.assert_allclose(*blocks, atol=1e-3)
