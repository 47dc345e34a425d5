"""``paceline serve --autoscale``: the limits of its pools, its default settings, and resizing scripted workers."""

import signal

import pytest
from paceline.autoscaler.planning.settings import Goals, PoolLimits
from paceline.common.runtime.programs.process import ReadyLine
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.workers import Side, VerifierInfo
from paceline.engine.kv_cache.host_memory import available_bytes
from paceline.local.autoscaling.capacity import plan_largest, with_initial_sizes
from paceline.local.autoscaling.cluster import AutoscaledCluster
from paceline.local.autoscaling.pools import ProcessPools
from paceline.local.autoscaling.settings import autoscaler_config
from paceline.local.child import ChildState, ProcessSpec
from paceline.local.supervisor import Supervisor

from tests.support.waiting import FOREVER_S, until
from tests.unit.local.gpu_kit import spec_of

# It fails to start while the folder has a file `broken`, and drains while it has a file `busy`.
WORKER = f"""
import os, signal, sys, time
os.chdir(sys.argv[1])
if os.path.exists("broken"):
    sys.exit(1)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
print({ReadyLine("target", "", 0, "", "").line()!r}, flush=True)
signal.sigwait([signal.SIGTERM])
while os.path.exists("busy"):
    time.sleep(0.01)
"""


@pytest.mark.parametrize(
    ("line", "verifiers"),
    [
        ("--draft-model none", 4),
        ("--draft-model none --set autoscaler.goals.verifiers.max=3", 3),
        ("--draft-model none -- -tp 2", 2),
        ("--draft-model DRAFT", 3),
    ],
)
def test_no_two_workers_get_the_same_gpu(machine, line, verifiers):
    small = "--cache none --set verifier.cache.memory_bytes=0"
    largest = plan_largest(machine.has(24, 24, 24, 24).plan("8B", f"{small} {line}"), print)
    gpus = [gpu for one in largest.environments.values() for gpu in one["CUDA_VISIBLE_DEVICES"].split(",")]
    assert len(gpus) == len(set(gpus))
    assert largest.spec.verifiers == verifiers or available_bytes() < 20 << 30  # vLLM also needs host memory


def test_memory_lowers_the_maximum():
    settings = f"--set autoscaler.goals.verifiers.max=9 --set verifier.cache.memory_bytes={available_bytes() // 2}"
    cluster = AutoscaledCluster(spec_of(f"fake --engine native {settings}"))
    lines = []
    cluster.prepare(lines.append)
    assert cluster.spec.verifiers == 1
    assert "verifiers are limited to 1 (memory" in lines[-1]


@pytest.mark.parametrize(
    ("line", "sizes"),
    [
        ("--set autoscaler.goals.verifiers.min=2 --drafts 0", (2, 0)),
        ("--set autoscaler.goals.verifiers.max=2 --verifiers 5", (2, 1)),
    ],
)
def test_the_first_workers_are_within_the_limits(line, sizes):
    spec = with_initial_sizes(spec_of(f"fake {line}"))
    assert (spec.verifiers, spec.drafts) == sizes


@pytest.mark.parametrize(
    ("setting", "field"),
    [
        ("autoscaler.host=0.0.0.0", "autoscaler.metrics_token_file"),
        ("autoscaler.goals.itl_ms=0", "autoscaler.goals.itl_ms"),
        ("router.telemetry.metrics=false", "router.telemetry.metrics"),
    ],
)
def test_wrong_settings_are_refused_before_the_model_is_read(setting, field):
    with pytest.raises(InvalidRequest, match=field):
        AutoscaledCluster(spec_of(f"/no/model --set {setting}")).prepare(print)


@pytest.mark.parametrize(
    ("step_s", "line", "itl_ms"),
    [
        (0.01, "", Goals().itl_ms),
        (0.2, "", 600),
        (0.2, "--set router.target_itl_ms=300", 300),
        (0.2, "--set router.target_itl_ms=300 --set autoscaler.goals.itl_ms=250", 250),
    ],
)
def test_the_defaults_follow_the_models_speed(step_s, line, itl_ms):
    verifier = VerifierInfo("", "", "", "", 2, 16, "", cost_curve=((1, step_s), (64, 2 * step_s)))
    config = autoscaler_config(spec_of(f"fake {line}"), verifier, start_s=40)
    assert (config.goals.itl_ms, config.goals.verifiers.start_s) == (itl_ms, 40)


@pytest.fixture
def supervisor(tmp_path):
    return Supervisor(tmp_path, grace_s=FOREVER_S)


@pytest.fixture
async def pools(supervisor, tmp_path):
    goals = Goals(verifiers=PoolLimits(max=3, start_s=0.05))
    pools = ProcessPools(supervisor, goals, lambda name: ProcessSpec(name, ("-S", "-c", WORKER, str(tmp_path))), print)
    await pools.resize(Side.VERIFIER, 2)
    await until_ready(pools, 0, 1)
    yield pools
    (tmp_path / "busy").unlink(missing_ok=True)
    await pools.close()
    await supervisor.stop()


async def until_ready(pools, *indices):
    names = [f"verifier-{index}" for index in indices]
    await until(lambda: [child.spec.name for child in pools.ready(Side.VERIFIER)] == names, str(names))


async def test_a_draining_worker_keeps_its_place(pools, supervisor, tmp_path):
    draining = supervisor.children["verifier-1"]
    (tmp_path / "busy").touch()
    await pools.resize(Side.VERIFIER, 1)
    await pools.resize(Side.VERIFIER, 3)
    await until_ready(pools, 0, 2)
    assert draining.pid is not None
    assert len(supervisor.children) == 3
    (tmp_path / "busy").unlink()
    await until_ready(pools, 0, 1, 2)
    assert draining.pid is None


async def test_a_failed_worker_is_replaced_and_a_failed_start_retried(pools, supervisor, tmp_path):
    (tmp_path / "broken").touch()
    await supervisor.children["verifier-1"].kill(signal.SIGKILL)
    assert (await pools.sizes())[Side.VERIFIER] == 2
    await until(lambda: supervisor.children["verifier-2"].state is ChildState.FAILED)
    (tmp_path / "broken").unlink()
    await until_ready(pools, 0, 2)
