"""``--draft-model auto`` finds drafters that were published for a model, also for its quantised copies."""

import dataclasses
import json
import os
import subprocess
import sys

import gguf
import pytest
import torch
import transformers
from paceline.common.types.errors import Unsupported
from paceline.drafters.hidden import checkpoint, convert
from paceline.drafters.hidden.network import HiddenDrafter
from paceline.drafters.hidden.vocabulary import DraftVocabulary
from paceline.engine.loader import resolver
from paceline.engine.loader.gguf import files as gguf_files
from paceline.local.catalogue import assistant, published_drafters

from tests.models.engine_tiny import COMMON, tiny_model
from tests.models.gguf_kit import write_gguf
from tests.support.mock_hub import mock_hub
from tests.unit.drafters.hidden_kit import CONFIG

DSPARK = "deepseek-ai/dspark_qwen3_8b_block7"
CHOOSE = """
import json, sys
from paceline.engine.loader import resolver
from paceline.local.auto_draft import choose_draft
from paceline.local.spec import ClusterSpec
spec, told = ClusterSpec(draft_model="auto", **json.loads(sys.argv[1])), []
choice = choose_draft(spec, resolver.locate(spec.model), 1 << 40, told.append)
fields = {"checkpoint": str(choice.spec.drafter_checkpoint), "args": choice.spec.engine_args, "trial": choice.on_trial}
print(json.dumps(fields | {"told": "\\n".join([*told, choice.summary])}))
"""


@pytest.fixture
def choose(tmp_path, monkeypatch):
    """Chooses in a subprocess, since the hub client reads its environment on import."""
    monkeypatch.setenv("PACELINE_HOME", str(tmp_path / "home"))

    def run(hub, **fields):
        environment = {key: value for key, value in os.environ.items() if not key.startswith("HF_")}
        environment |= {"HF_ENDPOINT": hub.endpoint, "HF_HOME": str(tmp_path / "hf"), "NO_PROXY": "127.0.0.1"}
        return json.loads(subprocess.check_output([sys.executable, "-c", CHOOSE, json.dumps(fields)], env=environment))

    return run


@pytest.mark.parametrize(
    ("model", "is_copy"),
    [
        ("Qwen/Qwen3-8B-GGUF:Q4_K_M", True),
        ("bartowski/Qwen_Qwen3-8B-GGUF:IQ4_XS", True),
        ("./Qwen3-8B-UD-Q4_K_XL.gguf", True),
        ("./Qwen3-8B.Q8_0.gguf", True),
        ("./Qwen3-8B-Base-Q4_K_M.gguf", False),
        ("./Qwen3-8B-abliterated.Q4_K_M.gguf", False),
        ("unsloth/DeepSeek-R1-0528-Qwen3-8B-GGUF:Q4_K_M", False),
    ],
)
def test_a_quantised_copy_has_the_drafters_of_its_original(model, is_copy):
    assert published_drafters(model) == (published_drafters("Qwen/Qwen3-8B") if is_copy else [])


@pytest.mark.parametrize(
    ("model", "expected"),
    [
        ("google/gemma-4-E4B-it", "google/gemma-4-E4B-it-assistant"),
        ("RedHatAI/gemma-4-26B-A4B-it-FP8-Dynamic", "google/gemma-4-26B-A4B-it-assistant"),
        ("google/gemma-4-E4B", None),
        ("google/gemma-3-12b-it", None),
    ],
)
def test_only_gemma_4_chat_models_have_an_assistant(model, expected):
    assert assistant(model) == expected


def test_vllm_gets_the_assistant_unless_it_cannot_be_downloaded(choose, tmp_path):
    (folder := tmp_path / "gemma-4-31B-it").mkdir()
    files = {"config.json": b'{"model_type": "gemma4"}', "model.safetensors": b"weights"}
    for name, content in files.items():
        (folder / name).write_bytes(content)
    with mock_hub() as hub:
        missing = choose(hub, model=str(folder), engine="vllm")
        hub.add("google/gemma-4-31B-it-assistant", files)
        found = choose(hub, model=str(folder), engine="vllm")
    assert (missing["args"], missing["trial"]) == ([], "")
    assert "skipping google/gemma-4-31B-it-assistant" in missing["told"]
    assert found["args"] == ["--spec-model=google/gemma-4-31B-it-assistant", "--spec-method=mtp"]


def write_4_bit_target(path):
    def quantise(tensors):
        kind = gguf.GGMLQuantizationType.Q4_0
        tensors |= {name: (gguf.quantize(data, kind), kind) for name, data in tensors.items() if data.ndim == 2}

    model = tiny_model(
        transformers.Qwen3Config(**COMMON | {"hidden_size": 64, "intermediate_size": 64}, head_dim=16), torch.float32
    )
    write_gguf(path, model, "qwen3", change=quantise)
    return model


def publish(folder, model, head):
    """DeepSpec's checkpoints carry the unquantised embedding and LM head."""
    vocab_size, width = head.shape
    sizes = {"vocab_size": vocab_size, "draft_vocab_size": vocab_size, "hidden_size": width}
    config = dataclasses.replace(CONFIG, target_layer_ids=(0,), **sizes)
    drafter = HiddenDrafter(config, DraftVocabulary.full(vocab_size), model.model.embed_tokens.weight.data, head)
    convert.export(drafter, folder, form=convert.DEEPSPEC, verifier="Qwen/Qwen3-8B", dtype=torch.bfloat16)
    return folder


def test_a_published_drafter_is_imported_once_for_a_4_bit_file(choose, tmp_path):
    file = tmp_path / "Qwen3-8B-Q4_0.gguf"
    model = write_4_bit_target(file)
    published = publish(tmp_path / "published", model, model.lm_head.weight.data)
    with mock_hub() as hub:
        hub.add(DSPARK, {path.name: path.read_bytes() for path in published.iterdir()})
        by_default = choose(hub, model=str(file), draft_model_is_default=True)
        first = choose(hub, model=str(file))
        hub.is_down = True
        later = choose(hub, model=str(file), draft_model_is_default=True)
    assert f"skipping {DSPARK}: it is not on disk" in by_default["told"]
    assert (first["trial"], "importing" in first["told"], "importing" in later["told"]) == ("dspark", True, False)
    assert later["checkpoint"] == first["checkpoint"]
    folder = tmp_path / first["checkpoint"]
    assert folder.name == "dspark_qwen3_8b_block7"
    assert checkpoint.load(folder, resolver.resolve(str(file))).config.target_fingerprint


def test_a_retrained_lm_head_is_still_refused_for_a_4_bit_file(tmp_path, monkeypatch):
    monkeypatch.setenv("PACELINE_HOME", str(tmp_path / "home"))
    model = write_4_bit_target(tmp_path / "model.gguf")
    published = publish(tmp_path / "published", model, model.lm_head.weight.data.flip(0))
    with pytest.raises(Unsupported, match="LM head frozen"):
        convert.import_drafter(published, resolver.resolve(str(tmp_path / "model.gguf")))


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("https://huggingface.co/openai/gpt-oss-20b", "openai/gpt-oss-20b"),
        ("https://example.com/openai/gpt-oss-20b", ""),
        ("https://huggingface.co/openai/gpt\x1b[2J", ""),
        (None, ""),
    ],
)
def test_a_gguf_file_names_its_original_only_by_a_plain_hub_id(tmp_path, url, expected):
    model = tiny_model(transformers.Qwen3Config(**COMMON, head_dim=16), torch.float32)
    write_gguf(tmp_path / "model.gguf", model, "qwen3", settings={"general.base_model.0.repo_url": url})
    assert gguf_files.base_repository(tmp_path / "model.gguf") == expected
