"""``paceline up --engine vllm`` with scripted services, and what the other commands say about vLLM."""

import asyncio
import json
from functools import partial

import psutil
import pytest
from click.testing import CliRunner
from paceline.cli.main import paceline
from paceline.cli.operations.doctor import Severity, check_vllm
from paceline.common.config.draft import DraftConfig
from paceline.common.config.loading import load
from paceline.common.config.router import RouterConfig
from paceline.common.config.verifier import PINNED_BYTES_PER_S, VerifierConfig
from paceline.common.runtime.machine.cores import usable_cores
from paceline.common.types.errors import InvalidRequest, StartFailed
from paceline.engine.loader.resolver import LocalModel
from paceline.local.child import Child, ChildState, ProcessSpec
from paceline.local.cluster import ClusterSpec, LocalCluster
from paceline.local.memory import plan_memory
from paceline.local.spec import Configurations
from paceline.local.vllm_launch import num_ranks
from paceline.vllm_adapter.release import SUPPORTED_RELEASES, TRIAL_VARIABLE, installed_release

from tests.support.waiting import until_exited
from tests.unit.cli.cli_scripted import Scripted, service_commands
from tests.unit.local.gpu_kit import install_vllm


@pytest.fixture
def install(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))  # hides this machine's nvidia-smi
    return partial(install_vllm, tmp_path, monkeypatch)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--engine", "vllm", "--model", "/no/such/model"], f"or {SUPPORTED_RELEASES[-1]}, got vLLM 0.1.0"),
        (["--set", "verifier.engine.name=vllm", "--model", "/no/such/model"], "got vLLM 0.1.0"),
        (["--engine", "vllm", "--weights", "int8"], "--quantization"),
        (["--", "-tp", "2"], "--engine: expected vllm"),
        (["--engine", "vllm", "--", "Qwen/Qwen3-8B"], "name the model before it"),
    ],
)
def test_mistakes_are_refused_before_the_model_is_looked_up(install, arguments, message):
    install("0.1.0")
    result = CliRunner().invoke(paceline, ["up", *arguments])
    assert result.exit_code == 2
    assert message in result.output


async def test_verifiers_get_their_arguments_verbatim_and_gpus_of_their_own(install, tmp_path, monkeypatch):
    install()
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,5,6,7")
    arguments = ("-tp", "2", '--hf-overrides={"a": [1e-5, "x=y, \'$z\' #🚲\\n"]}', "--seed", "010", "--x", "no")
    spec = ClusterSpec(
        model="fake",
        engine="vllm",
        engine_args=arguments,
        dtype="bfloat16",
        verifiers=2,
        settings=("verifier.engine.vllm.args=[--enforce-eager]",),
        commands=service_commands(tmp_path),
    )
    async with LocalCluster(spec) as cluster:
        config = load(VerifierConfig, str(cluster.log_dir / "verifier-1.yaml"))
        visible = {
            name: psutil.Process(info.pid).environ()["CUDA_VISIBLE_DEVICES"] for name, info in cluster.processes.items()
        }
        start_timeout_s = load(RouterConfig, str(cluster.log_dir / "router.yaml")).start_timeout_s
    assert 2100 < start_timeout_s <= 2100 + psutil.virtual_memory().total / PINNED_BYTES_PER_S
    assert config.engine.name == "vllm"
    assert config.engine.vllm.args == ("--dtype=bfloat16", "--enforce-eager", *arguments)
    assert (visible["verifier-0"], visible["verifier-1"]) == ("4,5", "6,7")


@pytest.mark.parametrize(
    ("gpus", "settings", "expected"),
    [
        ("4,5", (), ("4", "5", "cuda")),
        ("4,5", ("draft.engine.device=cpu",), ("4", "4,5", "cpu")),
        ("4", (), ("4", "4", "cpu")),
        ("4", ("draft.engine.device=cuda:0",), ("4", "4", "cuda")),
    ],
)
async def test_a_draft_model_takes_a_spare_gpu_and_starts_first_on_a_shared_one(
    install, tmp_path, monkeypatch, *, gpus, settings, expected
):
    install()
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", gpus)
    options = {"engine_args": ("--gpu-memory-utilization=0.7",), "commands": service_commands(tmp_path)}
    spec = ClusterSpec(model="fake", draft_model="fake", engine="vllm", settings=settings, **options)
    ready_before_verifier = []

    def observe(name, state, _):
        if name == "draft-0" and state is ChildState.READY:
            ready_before_verifier.append(not (cluster.log_dir / "verifier-0.log").exists())

    cluster = LocalCluster(spec, observe=observe)
    async with cluster:
        workers = (psutil.Process(cluster.processes[name].pid) for name in ("verifier-0", "draft-0"))
        device = load(DraftConfig, str(cluster.log_dir / "draft-0.yaml")).engine.device
        assert (*(worker.environ()["CUDA_VISIBLE_DEVICES"] for worker in workers), device) == expected
        assert cluster.drafts[0] in (cluster.log_dir / "router.yaml").read_text()
    assert ready_before_verifier == [expected == ("4", "4", "cuda")]


def test_verifiers_on_a_cpu_need_no_gpus(install, monkeypatch):
    install()
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    cluster = LocalCluster(ClusterSpec(model="fake", engine="vllm", verifiers=2))
    with pytest.raises(InvalidRequest, match=r"GPUs: expected 2 .* got 0"):
        cluster.prepare(print)
    monkeypatch.setenv("VLLM_TARGET_DEVICE", "cpu")
    cluster.prepare(print)


@pytest.mark.parametrize(
    ("args", "ranks"),
    [
        ("", 1),
        ("-tp=4", 4),
        ("--tensor_parallel_size 2 -pcp 2", 4),
        ("--tensor-parallel 8 --tensor-parallel-size=2", 2),
        ("-tp many", 1),
        ("-tp", 1),
    ],
)
def test_the_number_of_ranks_is_read_in_every_spelling(args, ranks):
    assert num_ranks(args.split()) == ranks


def test_a_model_larger_than_host_memory_is_left_to_vllm(tmp_path):
    config = {"model_type": "deepseek_v3", "quantization_config": {"quant_method": "fp8"}}
    (tmp_path / "config.json").write_text(json.dumps(config))
    with (tmp_path / "model.safetensors").open("wb") as sparse:
        sparse.truncate(64 << 30)
    fetched = {"m": LocalModel(tmp_path, "m")}
    assert plan_memory(ClusterSpec(model="m", engine="vllm"), fetched, 8 << 30) == {}
    with pytest.raises(InvalidRequest, match="memory"):
        plan_memory(ClusterSpec(model="m"), fetched, 8 << 30)


def test_draft_workers_stay_on_the_cpus_that_vllm_leaves():
    configs = Configurations(ClusterSpec(engine="vllm"))
    assert configs.draft_devices() == {"cpu"}
    assert configs.draft.hidden.threads == max(1, usable_cores() - 1)
    assert configs.verifier.projectors == (configs.draft.hidden.checkpoint,)


async def test_a_verifier_that_crashes_while_loading_leaves_no_workers(tmp_path):
    script = "import subprocess; print(subprocess.Popen(['sleep', '600']).pid)"
    child = Child(ProcessSpec("verifier-0", ("-S", "-c", script)), tmp_path / "log", lambda *_: None)
    with pytest.raises(StartFailed) as caught:
        await child.start()
    await asyncio.to_thread(until_exited, [int(caught.value.last_line)])


def test_doctor_reports_the_release(install, monkeypatch):
    if installed_release() is None:
        assert [(check.severity, check.found) for check in check_vllm()] == [(Severity.OK, "not installed")]
    monkeypatch.setenv(TRIAL_VARIABLE, "9.0.0")
    accepted = (*SUPPORTED_RELEASES, f"{SUPPORTED_RELEASES[0]}+cu129", "9.0.0")
    for release in (*accepted, "0.1.0", "9.0.1"):
        severity = Severity.OK if release in accepted else Severity.WARN
        install(release)
        assert [(check.severity, check.found) for check in check_vllm()] == [(severity, release)]


@pytest.mark.parametrize(
    ("engine", "line"),
    [
        ("native", "engine native (identical text)"),
        ("vllm", "engine vllm (lossless up to rounding); unsupported options: relaxed_acceptance"),
    ],
)
def test_status_shows_the_engine_and_its_claim(engine, line):
    with Scripted(engine=engine) as server:
        result = CliRunner().invoke(paceline, ["status", "--address", server.address, "--http", "none"])
    assert line in result.stdout
