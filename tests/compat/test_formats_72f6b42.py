"""The formats that 72f6b42 introduced still open, with nothing lost. See formats/README.md."""

import json
import shutil
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from threading import Event

import pytest
import torch
from paceline.common.config.learner import LearnerConfig
from paceline.drafters.versions.folder import LearningFolder, checksum
from paceline.engine import numerics
from paceline.engine.fake.engine import FakeEngine, parse_options
from paceline.engine.loader import names, resolver
from paceline.local.adapted_drafts import find_adapted
from paceline.training.learner.cycle import run_cycle
from paceline.training.learner.loop import Learner
from paceline.training.learner.offline.job import adapt
from paceline.training.learner.offline.options import Options
from paceline.training.learner.offline.progress import AdaptProgress
from paceline.training.learner.offline.run_keys import run_keys
from paceline.training.learner.offline.workspace import Workspace
from paceline.training.learner.responses import HELD_OUT, TRAINING
from paceline.training.learner.run import Origin, Run
from paceline.training.learner.serving import owning
from transformers import AutoModelForCausalLM, Gemma3TextConfig

from tests.compat.test_formats_cc9e22e import assert_keeps
from tests.integration import test_recurrent_served as recurrent
from tests.models.engine_tiny import tiny_engine, tiny_model
from tests.models.test_sliding_windows import answer, trimmed
from tests.unit.engine.test_engine_fake import generate
from tests.unit.training.learner.kit import prompts, record
from tests.unit.training.learner.test_loop import Process

RELEASE = Path(__file__).parent / "formats/72f6b42"
EXPECTED = json.loads((RELEASE / "expected.json").read_text())
WINDOWED_BLOCK = json.loads((RELEASE / "windowed-block.json").read_text())
RELEASED_GENERAL_DRAFT = "cache/models/merged-3eaa53ef59f3a795717d16f0018f4e3e"


@pytest.fixture(autouse=True)
def workspace(tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(RELEASE, tmp_path / "copy"))
    monkeypatch.setenv("PACELINE_HOME", str(tmp_path / "copy/cache"))
    monkeypatch.setenv("PACELINE_KERNELS", "torch")  # a new home would compile the native ones


def test_an_adapted_draft_is_found_for_its_target():
    found = find_adapted(resolver.resolve("./target"), resolver.resolve("./draft"), pytest.fail)
    assert found.samefile(EXPECTED["adapted"]["folder"])


@pytest.mark.parametrize("adapter", ["adapted", "learned"])
def test_an_adapter_merges_into_the_model_that_was_trained(adapter):
    def logits(name):
        model = AutoModelForCausalLM.from_pretrained(resolver.resolve(name).folder, dtype=torch.float32)
        return model(torch.tensor([[40, 41]])).logits[0, -1, 48:56].tolist()

    released = pytest.approx(EXPECTED[adapter]["logits"], rel=0.03, abs=0.05)  # merging rounds to 16 bits
    assert logits(EXPECTED[adapter]["folder"]) == released
    assert logits("./draft") != released


def test_an_interrupted_run_resumes_with_its_answers_and_its_trained_weights():
    stages = set()

    class Progress(AdaptProgress):
        def show(self, share, status):
            stages.add(status.partition(":")[0])

    options = Options("./target", (Path("prompts.jsonl"),), draft_model="./draft", minutes=1000)
    outcome = adapt(options, Progress(), lambda: nullcontext(Event()))
    assert stages == {"evaluating"}
    assert outcome.num_training_tokens == EXPECTED["training_tokens"]
    assert outcome.beats(outcome.before)


def test_an_interrupted_run_from_the_released_general_draft_resumes_although_that_draft_has_new_weights():
    (answers,) = Path("cache/adapted").glob("*/answers-*.jsonl")
    stored = Workspace(answers.parent)
    general = resolver.LocalModel(Path("target"), "general", adapter=names.GENERAL_ADAPTER)
    released_key = json.loads((stored.run / "run.json").read_text())["key"]
    assert released_key not in run_keys(answers, general, 1000)

    shutil.copytree("draft", RELEASED_GENERAL_DRAFT)  # the model from which the stored run began
    assert released_key not in run_keys(answers, general, 20)
    assert released_key not in run_keys(answers, replace(general, adapter=Path("another")), 1000)
    assert stored.resume(run_keys(answers, general, 1000)).has_all_answers
    assert (stored.run / "state.pt").exists()


@pytest.mark.parametrize("missing", ["config.json", "model.safetensors"])
def test_a_damaged_copy_of_the_released_general_draft_does_not_prevent_a_new_run(missing):
    general = resolver.LocalModel(Path("target"), "general", adapter=names.GENERAL_ADAPTER)
    without_copy = run_keys(Path("answers.jsonl"), general, 20)
    shutil.copytree("draft", RELEASED_GENERAL_DRAFT, ignore=shutil.ignore_patterns(missing))
    assert run_keys(Path("answers.jsonl"), general, 20) == without_copy


def test_the_learner_promotes_a_draft_model_version_and_continues_from_it():
    config, folder = LearnerConfig(**EXPECTED["learner"] | {"epochs": 0.1}), LearningFolder("learn")
    assert_keeps(folder.read().status(EXPECTED["time"]), EXPECTED["status"])
    with owning(config):
        Learner(config, Process).tick(EXPECTED["time"])
    (version,) = folder.read().versions
    assert (version.state, version.checksum) == ("serving", checksum(folder.versions / version.model_id))
    run = Run(folder, 2)
    record(run.path, "acme", *((prompt, (60,) * 10) for prompt in [*prompts(HELD_OUT, 4), *prompts(TRAINING, 20)]))
    assert "on earlier requests" in run_cycle(config, run, folder.read().changed(cycle=2)).message
    assert Origin.read(run.path).parent == version.model_id


def stored_records(family):
    return {bytes.fromhex(path.name): path.read_bytes() for path in Path("states", family).iterdir()}


@pytest.mark.parametrize("family", EXPECTED["weight_sums"])
async def test_a_request_continues_from_a_stored_recurrent_state(family, monkeypatch):
    model = tiny_model(recurrent.config_of(family).get_text_config(), torch.float32)
    if abs(sum(weight.sum().item() for weight in model.parameters()) - EXPECTED["weight_sums"][family]) > 0.01:
        pytest.skip("this version of transformers draws other random weights")
    monkeypatch.setattr(numerics, "numerics_class", lambda _: "class-a")  # the real one depends on the machine
    store = recurrent.DictStore()
    store.records = stored_records(family)
    source = recurrent.source("s", tuple(range(3, 20)), 8)
    request = recurrent.Request(source)
    async with recurrent.node(family, store) as served:
        await recurrent.run(served, [request])
    assert request.cached == 16
    assert [request.output] == await recurrent.alone(family, [source])


async def test_a_request_continues_from_a_block_with_all_layers_of_a_windowed_model(monkeypatch):
    config, prompt = Gemma3TextConfig(**WINDOWED_BLOCK["settings"]), tuple(range(3, 70))
    weight_sum = sum(weight.sum().item() for weight in tiny_model(config, torch.float32).parameters())
    if abs(weight_sum - WINDOWED_BLOCK["weight_sum"]) > 0.01:
        pytest.skip("this version of transformers draws other random weights")
    monkeypatch.setattr(numerics, "numerics_class", lambda _: "class-a")
    store = recurrent.DictStore()
    expected = await answer(tiny_engine(config), prompt, store)
    payload = bytearray(store.records[bytes.fromhex(WINDOWED_BLOCK["key"])][64:])
    values = torch.frombuffer(payload, dtype=torch.float32)
    assert values[::4099].tolist() == pytest.approx(WINDOWED_BLOCK["sample"], abs=1e-3)  # so it is the release's block
    request = await answer(trimmed(config), prompt, store)
    assert (request.cached, request.output) == (64, expected.output)


@pytest.mark.parametrize("name", EXPECTED["fake"])
def test_a_fake_model_generates_the_released_tokens(name):
    for temperature, tokens in enumerate(EXPECTED["fake"][name]):
        assert generate(FakeEngine(parse_options(name)), 40, temperature=temperature) == list(map(int, tokens.split()))
