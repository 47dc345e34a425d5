"""On vLLM, ``--draft-model auto`` chooses between a head, a draft model and neither, and survives a head that fails."""

import json
from dataclasses import replace

import pytest
import torch
from paceline.common.config.draft import DraftConfig
from paceline.common.config.loading import load
from paceline.common.config.verifier import VerifierConfig
from paceline.common.types.errors import StartFailed
from paceline.evaluation.advisor.advice import DrafterOption, Target
from paceline.evaluation.advisor.emit.up import pool_command
from paceline.local.catalogue import published_drafters, published_heads
from paceline.local.cluster import LocalCluster
from paceline.local.gpu.own_head import find_own_head
from paceline.local.vllm_launch import head_model, value_of
from safetensors.torch import save_file

from tests.unit.cli.cli_scripted import service_commands
from tests.unit.local.gpu_kit import spec_of, write_qwen3

DSPARK = "deepseek-ai/dspark_qwen3_8b_block7"
EAGLE3 = "RedHatAI/Qwen3-8B-speculator.eagle3"
FAILS_WITH_A_HEAD = """
import runpy, sys
if FAILS in open(sys.argv[sys.argv.index("--config") + 1]).read():
    sys.exit("graph capture failed")
sys.argv.pop(0)
runpy.run_path(sys.argv[0])
"""


@pytest.mark.parametrize(
    ("cached", "head", "num_draft_tokens"),
    [([DSPARK, EAGLE3], DSPARK, 7), ([EAGLE3], EAGLE3, 7), ([], "", 7)],
)
def test_the_fastest_drafter_that_can_be_had_is_chosen(machine, cached, head, num_draft_tokens):
    for name in cached:
        machine.has_cached(name, num_hidden_layers=1)
    planner = machine.has(80).plan("8B")
    args = machine.engine.vllm.args
    assert (head_model(args), machine.engine.vllm.num_speculative_tokens) == (head, num_draft_tokens)
    assert value_of(args, "--spec-method") == {DSPARK: "dspark", EAGLE3: "eagle3", "": None}[head]
    assert (machine.draft_engine is None) == planner.has_automatic_head == bool(head)


@pytest.mark.parametrize("line", ["--set draft.engine.device=cuda", "--drafter-checkpoint none"])
def test_settings_that_a_head_would_void_keep_the_draft_model(machine, line):
    machine.has_cached(DSPARK, num_hidden_layers=5)
    machine.has(80).plan("8B", line)
    assert (head_model(machine.engine.vllm.args), machine.draft_engine.model) == ("", machine.draft)


@pytest.mark.parametrize(
    "line", ["--set cache.redis=redis://127.0.0.1:1", "--set verifier.cache.memory_bytes=2000000000"]
)
def test_cache_tiers_keep_the_head(machine, line):
    machine.has_cached(DSPARK, num_hidden_layers=5)
    machine.has(80).plan("8B", line)
    assert head_model(machine.engine.vllm.args) == DSPARK


@pytest.mark.parametrize(
    ("size", "verifiers", "has_head", "choice"),
    [("32B", 1, True, "pool"), ("32B", 8, True, "head"), ("32B", 4, False, "pool"), ("1.7B", 4, False, "neither")],
)
def test_a_spare_gpu_drafts_only_for_as_many_verifiers_as_it_serves_best(machine, size, verifiers, has_head, choice):
    if has_head:
        machine.has_cached("RedHatAI/Qwen3-32B-speculator.eagle3", num_hidden_layers=1)
    planner = machine.has(*[80] * 17).plan(size, f"--verifiers {verifiers} -- --tensor-parallel-size=2")
    assert planner.has_automatic_head == (choice == "head")
    assert (machine.draft_engine is not None) == (choice == "pool")


def test_the_advised_pool_gets_a_gpu_of_its_own(machine):
    target = Target("MODEL", "", engine="vllm", tensor_parallel_size=2)
    command = pool_command(target, DrafterOption("", "model", "DRAFT"), verifiers=2, kv_tokens=100_000)
    machine.has(*[80] * 5).plan("32B", command.partition("MODEL")[2])
    assert machine.visible == {"verifier-0": "0,1", "verifier-1": "2,3", "draft-0": "4"}
    assert machine.draft_engine.kv_tokens == 100_000


def test_a_heads_weights_and_kv_cache_are_planned(machine):
    machine.has(24).plan("8B", "--draft-model none")
    alone = machine.context
    contexts = []
    for layers in (1, 5):
        head = write_qwen3(machine.folder / f"head-{layers}", "0.6B", num_hidden_layers=layers)
        machine.plan("8B", f"-- --spec-method=dspark --spec-model={head}")
        contexts.append(machine.context)
    assert alone > contexts[0] > contexts[1]


@pytest.mark.parametrize(
    ("model", "head"),
    [
        ("bartowski/Meta-Llama-3.1-8B-Instruct-GGUF", "RedHatAI/Llama-3.1-8B-Instruct-speculator.eagle3"),
        ("meta-llama/Meta-Llama-3.1-8B-Instruct", "RedHatAI/Llama-3.1-8B-Instruct-speculator.eagle3"),
        ("openai/gpt-oss-20b", "RedHatAI/gpt-oss-20b-speculator.eagle3"),
        ("Qwen/Qwen3.6-35B-A3B-FP8", "RedHatAI/Qwen3.6-35B-A3B-speculator.dspark"),
    ],
)
def test_heads_are_found_under_other_names_and_for_other_families(model, head):
    assert [one.model for one in published_heads(model)] == [head]
    assert bool(published_drafters(model)) == ("Llama" in model)


@pytest.mark.parametrize("model_type", ["qwen3_5_text", "qwen3_5_moe_text"])
def test_a_text_only_qwen_keeps_its_own_head(tmp_path, model_type):
    (tmp_path / "config.json").write_text(json.dumps({"model_type": model_type}))
    save_file({"mtp.fc.weight": torch.zeros(1)}, tmp_path / "model.safetensors")
    assert find_own_head(tmp_path) == ("mtp", 3)


def cluster_whose_verifier_fails(machine, fails, line=""):
    commands = service_commands(machine.folder)
    script = machine.folder / "failing.py"
    script.write_text(f"FAILS = {fails!r}{FAILS_WITH_A_HEAD}")
    commands["verifier"] = ("-S", str(script), *commands["verifier"][1:])
    machine.has(80).has_cached(DSPARK, num_hidden_layers=5)
    model = write_qwen3(machine.folder / "Qwen3-8B", "8B")
    spec = spec_of(f"{model} --port 0 --set router.grpc_port=0 {line}")
    return LocalCluster(replace(spec, commands=commands, log_dir=machine.folder / "logs"))


async def test_a_verifier_that_fails_with_an_automatic_head_starts_again_with_the_next_drafter(machine):
    cluster = cluster_whose_verifier_fails(machine, "--spec-method")
    told = []
    cluster.prepare(told.append)
    async with cluster:
        verifier = load(VerifierConfig, str(cluster.log_dir / "verifier-0.yaml"))
        assert set(cluster.processes) == {"verifier-0", "draft-0", "router"}
    assert (head_model(verifier.engine.vllm.args), cluster.spec.draft_model) == ("", machine.draft)
    assert sum("verifier-0 did not start" in line and "without the head" in line for line in told) == 1
    assert "graph capture failed" in (cluster.log_dir / "verifier-0.log").read_text()


async def test_a_verifier_that_fails_beside_an_automatic_draft_model_gets_the_whole_gpu(machine):
    cluster = cluster_whose_verifier_fails(machine, "--gpu-memory-utilization", "--drafter-checkpoint none")
    told = []
    cluster.prepare(told.append)
    assert cluster.spec.draft_model == machine.draft
    async with cluster:
        assert load(DraftConfig, str(cluster.log_dir / "draft-0.yaml")).engine is None
    assert sum("starting again without the draft model" in line for line in told) == 1


@pytest.mark.parametrize(
    ("fails", "line", "num_starts"),
    [("--spec-method", f"-- --spec-method=dspark --spec-model={DSPARK}", 1), ("engine:", "", 3)],
    ids=["the user named the head", "it fails without the head and the draft model too"],
)
async def test_other_failures_end_the_start(machine, fails, line, num_starts):
    line = line.replace(DSPARK, write_qwen3(machine.folder / "head", "0.6B", num_hidden_layers=5))
    cluster = cluster_whose_verifier_fails(machine, fails, line)
    with pytest.raises(StartFailed, match="graph capture failed"):
        await cluster.start()
    assert (cluster.log_dir / "verifier-0.log").read_text().count("graph capture failed") == num_starts
