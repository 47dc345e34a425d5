"""A prefix that release 0.5.0 stored from vLLM is loaded. See tests/compat/formats/README.md."""

import shutil
from contextlib import closing
from dataclasses import replace
from importlib.metadata import version

import numpy as np
import pytest
from paceline.config.verifier import CacheConfig
from paceline.engine.loader.resolver import LocalModel
from paceline.prefix_cache.blocks import HEADER_BYTES
from paceline.speculation.step_shape import StepPrices, StepProfile
from paceline.vllm_adapter import loading
from transformers import AutoModelForCausalLM

from bench.lib.machine import ROOT
from tests.vllm.cache_kit import ARGS, Target, new_verifier
from tests.vllm.kit import verifier_config
from tests.waiting import PATIENCE_S


@pytest.mark.quick
@pytest.mark.skipif(version("vllm") != "0.35.0", reason="each release of vLLM has its own numerics class")
async def test_a_request_continues_from_the_folder_that_the_release_wrote(tmp_path):
    shutil.unpack_archive(ROOT / "tests/compat/formats/7b9ca38/vllm.zip", tmp_path)
    folder = tmp_path / "model"
    settings = verifier_config(folder, *ARGS, cache=CacheConfig(folder="unused"))
    with closing(loading.start(settings, LocalModel(folder, "tiny"))) as engine:
        engine.info = replace(engine.info, numerics_class="class-a")  # the real one depends on the machine
        engine.prices = StepPrices(StepProfile(((1, PATIENCE_S),)))  # so that loading always beats computing
        target = Target(engine, AutoModelForCausalLM.from_pretrained(folder), folder)
        source, expected = target.request(2, max_tokens=6, temperature=0)
        blocks = []
        for prefixes, cached in (("prefixes", 128), ("empty", 0)):
            async with new_verifier(target, folder=str(tmp_path / prefixes)) as verifier:
                await verifier.until_tiers_are_up()
                assert await verifier.generate(source, expected) == (expected, cached)
                records = await verifier.service._executor._kv_connector._copies.read(
                    chain := verifier.chain(source), chain.full_blocks(0, 128)
                )
            blocks.append(np.concatenate([np.frombuffer(record[HEADER_BYTES:], np.float32) for record in records]))
    loaded, computed = blocks
    np.testing.assert_allclose(loaded, computed, atol=1e-3)  # a few tokens would not reveal every change of layout
