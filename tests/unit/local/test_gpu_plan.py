"""The engine, placement and memory that ``paceline up`` chooses, against a stand-in nvidia-smi."""

import json
import os
import re
import subprocess
import sys

import pytest
from paceline.common.types.errors import InvalidRequest
from paceline.engine.loader.checkpoint.model_files import BLOCK_FORMATS, NUM_PARAMETERS
from paceline.engine.sampling.device_sampler import MAX_PASS_LOGITS
from paceline.local.checkpoint import Checkpoint
from paceline.local.gpu import memory
from paceline.local.gpu.inventory import Gpu, Inventory, find_gpus
from paceline.local.gpu.memory import DoesNotFit
from paceline.local.gpu.model_size import ModelSize, model_size, vllm_step_tokens
from paceline.local.spec import SHIPPED
from paceline.local.vllm_launch import utilization, value_of
from paceline.router.placement.fair_queue import FairQueue
from paceline.router.placement.ticket import Ticket, Work
from paceline.vllm_adapter.release import installed_release

from tests.support.mock_hub import mock_hub
from tests.unit.local.gpu_kit import (
    card,
    install_vllm,
    qwen3_config,
    write_program,
)

GIB = 1 << 30
AWQ = {"bytes_per_weight": 0.59, "quantization_config": {"quant_method": "awq"}}


@pytest.mark.parametrize(
    ("size", "gigabytes", "expected"),
    [  # context, --max-num-seqs, and the KV tokens of the draft model
        ("1.7B", 12, (40960, "64", None)),
        ("1.7B", 24, (40960, None, None)),
        ("1.7B", 80, (40960, None, None)),
        ("8B", 24, (11264, "16", 11264)),
        ("8B", 80, (40960, None, 65536)),
        ("32B", 80, (26624, None, 26624)),
    ],
)
def test_the_default_plans(machine, size, gigabytes, expected):
    planner = machine.has(gigabytes).plan(size)
    args, draft = machine.engine.vllm.args, machine.draft_engine
    assert "engine: vLLM, since" in machine.told
    assert (machine.context, value_of(args, "--max-num-seqs"), draft and draft.kv_tokens) == expected
    assert value_of(args, "--max-model-len") == "-1"
    assert planner.drafts_start_first == bool(draft) == bool(utilization(args))
    if draft:
        memory = card(gigabytes)
        left = (memory["memory.free"] - utilization(args) * memory["memory.total"]) * 2**20
        for_processes = left - 2 * 596e6 - draft.kv_tokens * 112 * 1024  # the draft's, and the verifier's CUDA context
        assert 2 * GIB <= for_processes < 2.1 * GIB


@pytest.mark.parametrize(
    ("size", "cards", "line", "remedy"),
    [
        ("8B", [12], "", "a 4-bit checkpoint"),
        ("32B", [12], "--set verifier.engine.name=vllm", "use a smaller model, or a GPU with 64."),
        ("32B", [24], "", "a 4-bit checkpoint"),
        ("8B", [12, 12], "", "`-- --tensor-parallel-size=2`"),
        ("32B", [24, 24], "", "`-- --tensor-parallel-size=2 --quantization=fp8`"),
        ("8B", [card(24, used_mib=9000)], "", "GiB that other processes hold"),
        ("8B", [card(24, used_mib=3000)], "--max-model-len 40K", "`--max-model-len "),
        ("8B", [card(24, used_mib=3000)], "-- --max_model_len 40k", "`-- --max-model-len="),
        ("8B", [24], "--dtype float32", "`-- --quantization=fp8`"),
        ("8B", [24], "--draft-model DRAFT --max-model-len 32K", "`--draft-model none`"),
        ("8B", [24], "--draft-model DRAFT --drafts 3 --set draft.engine.device=cuda", "`-- --quantization=fp8`"),
        ("8B", [24], "--draft-model DRAFT -- --gpu-memory-utilization=0.6", "`-- --gpu-memory-utilization=0.85`"),
    ],
)
def test_a_refusal_has_the_numbers_and_only_settings_that_fit(machine, size, cards, line, remedy):
    with pytest.raises(DoesNotFit, match=r"about [\d.]+ GiB on GPU 0 .* GiB for weights.* GiB free of") as caught:
        machine.has(*cards).plan(size, line)
    assert remedy in str(caught.value)
    options, _, args = line.partition("-- ")
    for suggestion in re.findall(r"`(.*?)`", caught.value.hint):
        if "native" not in suggestion and "=cpu" not in suggestion:  # those depend on this host's memory
            more_options, _, more_args = suggestion.partition("-- ")
            machine.plan(size, f"{options} {more_options} -- {args} {more_args}")
    if "4-bit" in remedy:
        machine.plan(size, line, **AWQ)


@pytest.mark.parametrize(
    ("used_mib", "line", "requests"), [(6500, "", "16"), (3000, "-- --max-num-seqs 512", "512")], ids=["card", "batch"]
)
def test_vllm_may_try_what_only_the_estimate_of_its_working_memory_would_refuse(machine, used_mib, line, requests):
    machine.has(card(24, used_mib=used_mib)).plan("8B", line)
    args = machine.engine.vllm.args
    assert "although vLLM may need about" in machine.told
    assert (value_of(args, "--max-num-seqs"), value_of(args, "--max-model-len")) == (requests, "-1")
    assert machine.draft_engine is None
    assert utilization(args) * 24564 <= 24080 - used_mib - 512, "vLLM refuses a share that is not free"


def test_a_refusal_comes_before_the_weights_are_downloaded(machine, tmp_path):
    machine.has(12)
    files = {"config.json": json.dumps(qwen3_config("8B")).encode(), "model.safetensors": b"weights"}
    with mock_hub() as hub:
        hub.add("Qwen/Qwen3-8B", files, claimed_sizes={"model.safetensors": 16 * 10**9})
        environment = {key: value for key, value in os.environ.items() if not key.startswith("HF_")}
        environment |= {"HF_ENDPOINT": hub.endpoint, "HF_HOME": str(tmp_path / "hf"), "NO_PROXY": "127.0.0.1"}
        environment["PYTHONPATH"] = os.pathsep.join(sys.path)
        command = [sys.executable, "-m", "paceline.cli.main", "serve", "Qwen/Qwen3-8B"]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert "Error: GPU memory: expected about" in done.stderr
    assert [path.name for path in (tmp_path / "hf").rglob("snapshots/*/*")] == ["config.json"]


def test_the_automatic_draft_yields_to_the_context_that_was_asked_for(machine):
    machine.has(24).plan("8B", "--max-model-len 32K")
    assert (machine.context, machine.draft_engine) == (32768, None)
    assert value_of(machine.engine.vllm.args, "--max-model-len") == "32768"
    assert "skipping Qwen/Qwen3-0.6B: it would leave too little GPU memory" in machine.told


def test_a_draft_model_fits_into_what_the_users_limit_leaves(machine):
    machine.has(24).plan("8B", "-- --quantization fp8 --gpu-memory-utilization 0.8")
    assert utilization(machine.engine.vllm.args) == 0.8
    assert 8192 < machine.draft_engine.kv_tokens < 16384


def test_a_hidden_state_drafter_gets_a_share(machine):
    machine.has(24).plan("8B", f"--drafter-checkpoint {SHIPPED['demo']} --set draft.hidden.device=cuda")
    assert 0.75 < utilization(machine.engine.vllm.args) < 0.85


def test_replicas_agree_on_the_context_of_the_smallest_gpu(machine):
    machine.has(80, card(24, used_mib=2000)).plan("8B", "--verifiers 2 --draft-model none")
    assert value_of(machine.engine.vllm.args, "--max-model-len") is None
    assert machine.engine.vllm.context_limit == 16384 <= machine.context < 32768


@pytest.mark.parametrize(("line", "num_long"), [("", 256), ("--set verifier.max_sessions=256", 248)])
def test_by_default_256_long_requests_run_at_once_and_a_short_one_beside_them(machine, line, num_long):
    configs = machine.has(80).plan("8B", line).configurations
    queue = FairQueue(configs.router.max_sessions, configs.router.max_waiting)
    for _ in range(300):
        queue.arrive(Ticket(max_work=Work(64, 512)), 0.0)
    queue.arrive(Ticket(max_work=Work(8, 8)), 0.0)
    assert queue.num_slots == num_long + 1 <= min(configs.verifier.max_sessions, configs.draft.max_sessions)


def test_replicas_on_equal_gpus_measure_their_context(machine):
    machine.has(24, 24).plan("8B", "--verifiers 2 --draft-model none")
    assert machine.context < 40960
    assert value_of(machine.engine.vllm.args, "--max-model-len") is None


@pytest.mark.parametrize(
    ("name", "gigabytes", "args", "step_tokens"),
    [
        ("NVIDIA L4", 24, (), 2048),
        ("NVIDIA A100-SXM4-80GB", 80, (), 2048),
        ("NVIDIA H100 80GB HBM3", 80, (), 8192),
        ("NVIDIA B200", 180, (), 16384),
        ("NVIDIA B200", 180, ("--max-num-batched-tokens=1K",), 1024),
    ],
)
def test_a_sliding_window_keeps_two_of_the_cards_steps(name, gigabytes, args, step_tokens):
    gpu = Gpu("0", name, gigabytes * GIB, gigabytes * GIB)
    size = ModelSize(0, 0, 1, 1024, 0, 0, 0, 1 << 20, step_tokens=vllm_step_tokens(args, gpu))
    assert size.kv_bytes(1 << 20) == 1024 + 2 * step_tokens


@pytest.mark.parametrize(
    ("cards", "visible", "line", "expected"),
    [
        ([24, 24], None, "", ("0", "1")),
        ([12, 80], None, "", ("1", "0")),
        ([card(24, used_mib=23000), 24], None, "", ("1", "1")),
        ([card(80, compute_cap="7.0"), 24], None, "", ("1", "1")),
        ([80, 12, 24], "2,1", "", ("2", "1")),
        ([80, 24], "GPU-1a,7,0", "", ("GPU-1a", "GPU-1a")),
        ([24, card(24, used_mib=9000), 24], None, "--draft-model DRAFT -- -tp 2", ("0,2", "1")),
        ([80, 24], None, "--draft-model DRAFT --set draft.engine.device=cuda:0", ("1", "0")),
    ],
)
def test_the_target_gets_the_emptiest_gpus(machine, monkeypatch, *, cards, visible, line, expected):
    if visible:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    planner = machine.has(*cards).plan("8B", line)
    assert (machine.visible["verifier-0"], machine.visible["draft-0"]) == expected
    assert planner.environments["verifier-0"]["CUDA_DEVICE_ORDER"] == "PCI_BUS_ID"


@pytest.mark.parametrize(
    ("fields", "line"),
    [
        ({"memory.total": "[N/A]", "memory.free": "[N/A]"}, ""),
        ({"mig.mode.current": "Enabled"}, ""),
        ({}, "-- --cpu-offload-gb 60"),
        ({}, "-- -tp 8 --nnodes 8"),
    ],
)
def test_what_cannot_be_estimated_is_left_to_vllm(machine, fields, line):
    machine.has(card(12, **fields)).plan("32B", line)
    assert (machine.engine.name, machine.draft_engine) == ("vllm", None)
    assert "memory: left to vLLM" in machine.told


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("-- -tp 4", r"GPUs: expected 4 .* got 3"),
        ("-- -tp 3", "a divisor of"),
        ("-- --gpu-memory-utilization nan", "a positive number"),
        ("--max-model-len 64K", "at most the model's 40960"),
        ("--max-model-len 64K --engine native", "at most the model's 40960"),
        ("--draft-model DRAFT --set draft.engine.device=cuda:3", "draft.engine.device: expected"),
        ("--draft-model fake --verifiers 3 --set draft.engine.device=cuda", "--gpu-memory-utilization: expected"),
    ],
)
def test_impossible_options_are_refused(machine, line, message):
    with pytest.raises(InvalidRequest, match=message):
        machine.has(24, 24, 24).plan("8B", line)


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("--weights int8", "--weights needs"),
        ("--draft-model self", "self needs"),
        ("--set verifier.engine.kv_tokens=512", "kv_tokens needs"),
        ("--set verifier.engine.deterministic=false", "deterministic needs"),
        ("--verifiers 2", "a GPU of its own"),
    ],
)
def test_an_option_can_keep_the_native_engine(machine, line, reason):
    machine.has(24).plan("0.6B", line, bytes_per_weight=0.01)
    assert machine.engine.name == "native"
    assert reason in machine.told


def test_a_gguf_model_stays_on_the_cpu_unless_it_fits_expanded(machine):
    converted = {"bytes_per_weight": 0.01, NUM_PARAMETERS: 8191 * 10**6, BLOCK_FORMATS: {"lm_head.weight": "Q4_K"}}
    machine.has(24).plan("8B", "--draft-model none", **converted)
    assert machine.engine.name == "vllm"
    assert "15.26 GiB for weights" in machine.told
    machine.has(12).plan("8B", "--draft-model none", **converted)
    assert (machine.engine.name, machine.visible) == ("native", {})
    with pytest.raises(DoesNotFit):
        machine.plan("8B", "--engine vllm", **converted)


def test_a_fake_model_keeps_the_native_engine(machine):
    machine.has(24).plan_model("fake")
    assert machine.engine.name == "native"


@pytest.mark.parametrize(
    ("capability", "driver", "reason"),
    [
        ("8.9", "570.86.10", "driver 580 or newer, so upgrade from 570.86.10"),
        (None, "470.256.02", "driver 580"),
        ("6.1", "580.95.05", "compute capability 7.5"),
        ("7.5", "580.95.05", "no bfloat16"),
    ],
)
def test_an_unusable_gpu_is_explained_before_the_model_is_looked_up(machine, capability, driver, reason):
    machine.has(card(24, compute_cap=capability), driver=driver).plan("0.6B", "--dtype bfloat16", bytes_per_weight=0.01)
    assert machine.engine.name == "native"
    assert reason in machine.told
    with pytest.raises(InvalidRequest, match=reason):
        machine.plan_model("/no/such/model", "--engine vllm --dtype bfloat16")


def test_a_build_for_cuda_12_runs_on_an_older_driver(machine, tmp_path, monkeypatch):
    install_vllm(tmp_path, monkeypatch, "0.35.0+cu129")
    machine.has(24, driver="570.86.10").plan("1.7B")
    assert machine.engine.name == "vllm"


@pytest.mark.skipif(installed_release() is not None, reason="vLLM is installed")
def test_without_vllm_the_command_to_install_it_is_printed(bare_machine):
    bare_machine.has(24).plan("0.6B", bytes_per_weight=0.01)
    assert bare_machine.engine.name == "native"
    assert "pip install '.[all,vllm]'" in bare_machine.told


def test_a_failing_or_hanging_nvidia_smi_is_reported(machine, tmp_path):
    write_program(tmp_path / "nvidia-smi", "raise SystemExit('Driver/library version mismatch')")
    machine.plan_model("fake")
    assert "native, since nvidia-smi failed: Driver/library version mismatch" in machine.told
    write_program(tmp_path / "nvidia-smi", "import time; time.sleep(600)")
    assert "did not answer" in find_gpus(timeout_s=0.05).failure


def test_nvidia_smi_is_not_run_in_vain(machine, tmp_path, monkeypatch):
    assert find_gpus() == Inventory()
    write_program(tmp_path / "nvidia-smi", f"open('{tmp_path}/ran', 'w')")
    machine.plan_model("fake", "--engine native")
    for hidden in ("", "-1"):
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", hidden)
        machine.plan_model("fake")
        assert "engine" not in machine.told
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize(
    ("config", "args", "mebibytes"),
    [
        ({}, "", 36 * 128),
        ({}, "--kv-cache-dtype fp8", 36 * 64),
        ({}, "-tp 16", 36 * 16),  # each rank has a whole KV head
        ({"sliding_window": 2048, "use_sliding_window": False}, "", 36 * 128),
        ({"sliding_window": 2048}, "", 36 * 24),  # the window and two steps
        ({"sliding_window": 2048, "model_type": "gemma3_text"}, "", 6 * 128 + 30 * 24),
        ({"sliding_window": 2048, "layer_types": ["sliding_attention", "full_attention"] * 18}, "", 18 * (128 + 24)),
        ({"layer_types": ["linear_attention", "mamba", "conv", "full_attention"] * 9}, "", 9 * 128),
        ({"full_attention_interval": 4}, "", 9 * 128),
        ({"kv_lora_rank": 512, "qk_rope_head_dim": 64}, "-tp 2", 36 * 36),
    ],
)
def test_the_kv_cache_follows_the_kinds_of_layer(config, args, mebibytes):
    size = model_size(Checkpoint(qwen3_config("8B") | config, 0), "bfloat16", args.split())
    assert size.kv_bytes(32768) == mebibytes << 20


HYBRID = {
    "full_attention_interval": 4,
    "linear_num_value_heads": 32,
    "linear_key_head_dim": 128,
    "linear_value_head_dim": 128,
}
STATE_BYTES = 27 * 32 * 128 * 128 * 4


@pytest.mark.parametrize(
    ("line", "num_draft_tokens", "states_per_request"),
    [
        ("", 3, 5),
        ("--set verifier.engine.vllm.num_speculative_tokens=7", 7, 9),
        ("--set verifier.share_prefixes=false", 3, 4),
        ("-- --spec-method=mtp --spec-tokens=1", 7, 3),
        ('-- -sc={"method":"mtp","num_speculative_tokens":2}', 7, 4),
    ],
)
def test_every_request_reserves_a_recurrent_state_for_each_draft_token(
    machine, line, num_draft_tokens, states_per_request
):
    def workspace_bytes(**config):
        options, _, args = line.partition("-- ")
        length = f"--set verifier.engine.vllm.num_speculative_tokens={num_draft_tokens}" if not config else ""
        options += " --set verifier.engine.vllm.max_lookup_tokens=0"
        machine.has(80).plan("8B", f"--draft-model none {options} {length} -- --max-num-seqs=32 {args}", **config)
        return GIB * float(re.search(r"([\d.]+) GiB for vLLM's working memory", machine.told)[1])

    states_bytes = -workspace_bytes() + workspace_bytes(**HYBRID)
    assert machine.engine.vllm.num_speculative_tokens == num_draft_tokens
    assert round(states_bytes / (32 * STATE_BYTES)) == states_per_request


@pytest.mark.parametrize(
    ("gib", "args", "config", "length"),
    [(80, "", {}, None), (24, "", {}, 7), (80, "--max-num-seqs=8", HYBRID, 15), (80, "--max-num-seqs=32", HYBRID, 7)],
)
def test_lookups_are_as_long_as_spare_memory_allows(machine, gib, args, config, length):
    machine.has(gib).plan("8B", f"--draft-model none -- {args}", **config)
    assert machine.engine.vllm.max_lookup_tokens == length
    assert ("max_lookup_tokens changes that" in machine.told) == (length not in {None, 31})


def test_long_lookups_are_charged_for_all_the_rows_of_a_large_step(machine):
    machine.has(80).plan("32B", "--draft-model none")
    assert (machine.context, machine.engine.vllm.max_lookup_tokens) == (40960, 15)


def test_recurrent_states_limit_the_batch(machine):
    machine.has(24).plan("8B", "--draft-model none", **HYBRID)
    assert (machine.context, value_of(machine.engine.vllm.args, "--max-num-seqs")) == (40960, "8")


def test_a_gguf_mixture_of_experts_never_reaches_vllm(machine):
    experts = {"num_experts": 8, "num_experts_per_tok": 2, "moe_intermediate_size": 1024}
    converted = {"bytes_per_weight": 0.01, NUM_PARAMETERS: 8191 * 10**6, BLOCK_FORMATS: {"lm_head.weight": "Q4_K"}}
    machine.has(80).plan("8B", "--draft-model none", **converted, **experts)
    assert (machine.engine.name, machine.visible) == ("native", {})
    assert "native after all: vLLM cannot run a mixture of experts from a GGUF file" in machine.told
    with pytest.raises(InvalidRequest, match="its safetensors version"):
        machine.plan("8B", "--engine vllm", **converted, **experts)
    machine.plan("8B", "--draft-model none", **experts)
    assert machine.engine.name == "vllm"


def test_the_plan_assumes_the_samplers_pass_size():
    assert memory._SAMPLER_PASS_LOGITS == MAX_PASS_LOGITS
