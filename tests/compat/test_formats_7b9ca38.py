"""The formats that 7b9ca38 introduced still open, with nothing lost. See formats/README.md.

tests/vllm/test_released_prefixes.py loads its prefixes from vLLM.
"""

import json
import zipfile
from email import message_from_bytes
from pathlib import Path

import pytest
import torch
from paceline.engine import numerics
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from transformers import AutoConfig

from tests.acceptance.sdk.wheels import SDK, build_wheel
from tests.compat.autoscaler_state import autoscaler_with
from tests.compat.test_formats_cc9e22e import assert_keeps
from tests.models.engine_tiny import tiny_model
from tests.models.test_sliding_windows import answer, trimmed, untrimmed_output
from tests.unit.cache.prefixes.test_cache_tiers import DictStore

RELEASE = Path(__file__).parent / "formats/7b9ca38"
EXPECTED = json.loads((RELEASE / "expected.json").read_text())
STORED_PROMPT = tuple(range(3, 104))


@pytest.mark.parametrize("family", EXPECTED["windows"])
@pytest.mark.parametrize(("length", "cached"), [(101, 96), (50, 48)])  # between them, they need every record
async def test_a_request_continues_from_a_stored_window(family, length, cached, monkeypatch):
    released = EXPECTED["windows"][family]
    config = AutoConfig.for_model(family, **released["settings"])
    weight_sum = sum(weight.sum().item() for weight in tiny_model(config, torch.float32).parameters())
    if abs(weight_sum - released["weight_sum"]) > 0.01:
        pytest.skip("this version of transformers draws other random weights")
    monkeypatch.setenv("PACELINE_KERNELS", "torch")
    monkeypatch.setattr(numerics, "numerics_class", lambda _: "class-a")  # the real one depends on the machine
    store = DictStore()
    store.records = {bytes.fromhex(path.name): path.read_bytes() for path in (RELEASE / "windows" / family).iterdir()}
    prompt = STORED_PROMPT[:length]
    request = await answer(trimmed(config), prompt, store)
    assert request.cached == cached
    assert request.output == await untrimmed_output(prompt, config=config)


async def test_the_autoscaler_continues_with_the_stored_load_and_start_times(tmp_path):
    lease = json.loads((RELEASE / "autoscaler-lease.json").read_text())
    async with autoscaler_with(lease, tmp_path) as (cluster, stored):
        assert_keeps(json.loads(cluster.scaler.saved_state()), stored)
        await cluster.run(30)
    _, decision = cluster.decisions[-1]
    assert EXPECTED["start_time"] in str(decision)


def test_the_sdk_wheel_installs_wherever_the_released_one_did(tmp_path):
    def oldest(specifier):
        return specifier.partition(">=")[2]

    with zipfile.ZipFile(build_wheel(SDK, tmp_path / "sdk")) as wheel:
        files = wheel.namelist()
        (metadata,) = (message_from_bytes(wheel.read(name)) for name in files if name.endswith("/METADATA"))
    released = EXPECTED["sdk"]
    assert [metadata["Name"]] == released["Name"]
    assert set(files) >= set(EXPECTED["sdk_public_files"])
    assert oldest(*released["Requires-Python"]) in SpecifierSet(metadata["Requires-Python"])
    installed = {Requirement(text).name: oldest(text) for text in released["Requires-Dist"]}
    for requirement in map(Requirement, metadata.get_all("Requires-Dist")):
        assert installed[requirement.name] in requirement.specifier
