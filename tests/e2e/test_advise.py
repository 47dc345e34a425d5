"""``paceline advise`` as a program, with real weights and with a mock hub."""

import json
import os
import subprocess
import sys

import pytest
from paceline.engine.fake.engine import fake_tokenizer_files

from tests.models.engine_tiny import configs
from tests.support.mock_hub import mock_hub

pytestmark = pytest.mark.e2e


def advise(tmp_path, *arguments, environment=None):
    (tmp_path / "prompts.txt").write_text(
        "Count from one to twenty in words.\nWrite a Python function that adds two numbers.\n"
    )
    command = [sys.executable, "-m", "paceline.cli.main", "advise", "prompts.txt", "--no-resume", *arguments]
    return subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.model
@pytest.mark.parametrize("hardware", [(), ("--gpu", "l4")])
def test_the_demo_model_is_advised_on_with_its_shipped_drafter(demo_model, tmp_path, hardware):
    done = advise(
        tmp_path, "--model", demo_model, "--max-tokens", "24", "--streams", "2", "--json", "a.json", *hardware
    )
    assert done.returncode == 0, done.stderr
    advice = json.loads((tmp_path / "a.json").read_text())
    lengths = {item["candidate"]["method"]: item["accepted_length_by_k"] for item in advice["candidates"]}
    assert set(lengths) == ({"ngram", "dspark"} if hardware else {"ngram", "dspark", "self"})
    assert lengths["dspark"]["5"] > 1.3  # which it reaches only with the right features at every position
    assert 250e6 < advice["plain"][0]["memory_bytes"] < 300e6
    assert ("estimate" in done.stdout.lower()) == bool(hardware) == advice["costs"]["is_estimate"]


def test_tokenizers_are_checked_before_any_weights_are_downloaded(tmp_path):
    files = fake_tokenizer_files() | {"config.json": configs()["llama"].to_json_string().encode()}
    files["model.safetensors"] = b"weights"
    with mock_hub() as hub:
        hub.add("org/big", files)
        hub.add("org/small", files | {"tokenizer.json": b"{}"})
        environment = {key: value for key, value in os.environ.items() if not key.startswith("HF_")}
        environment |= {"HF_ENDPOINT": hub.endpoint, "HF_HOME": str(tmp_path / "hf"), "NO_PROXY": "127.0.0.1"}
        done = advise(tmp_path, "--model", "org/big", "--draft-model", "org/small", environment=environment)
    assert (done.returncode, "tokenizer.json" in done.stderr) == (2, True), done.stderr
    assert hub.downloads.count("tokenizer.json") == 2
    assert "model.safetensors" not in hub.downloads
