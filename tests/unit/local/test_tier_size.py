"""The size of a GPU verifier's memory tier, and of the stores that `serve` starts beside it."""

import pytest
from paceline.common.config.verifier import TRANSIT_BYTES, CacheConfig, VerifierConfig
from paceline.common.runtime.machine.cgroups import MemoryLimit
from paceline.common.types.errors import InvalidRequest
from paceline.engine.fake.engine import FakeEngine
from paceline.local.memory import plan_pinned_memory
from paceline.local.spec import Configurations
from paceline.verifier.native.block_cache import block_layout
from paceline.vllm_adapter.tier_size import (
    MIN_TIER_BYTES,
    HostMemory,
    TierDemand,
    budget_bytes,
    choose_budget,
    read_host_memory,
)

from tests.unit.local.gpu_kit import spec_of

GIB = 1 << 30
H100 = TierDemand(engine_bytes=60 * GIB, record_bytes=2 << 20)


def host(total_gib, free_gib, *limits, gpus=1, own_gpus=None):
    limits = tuple(MemoryLimit(int(limit * GIB), int(headroom * GIB)) for limit, headroom in limits)
    return HostMemory(total_gib * GIB, int(free_gib * GIB), limits, gpus, own_gpus or gpus)


@pytest.mark.parametrize(
    ("demand", "machine", "expected_gib"),
    [
        (H100, host(256, 200), 196),
        (H100, host(2048, 2000), 480),
        (H100, host(2048, 1600, gpus=8, own_gpus=1), 196),
        (H100._replace(num_ranks=4), host(1024, 800, gpus=8), 388),
        (H100._replace(gpu_share=0.5), host(512, 400), 196),
        (H100._replace(cache_bytes=8 * GIB, keep_free_bytes=92 * GIB), host(512, 300), 196),
        (H100._replace(record_bytes=10 << 10), host(256, 200), 178),
        (H100, host(2048, 300, (206, 200), gpus=8, own_gpus=1), 196),
        (H100, host(2048, 2000, (410, 400), gpus=8, own_gpus=2), 196),
        (H100, host(2048, 2000, (1900, 1600), gpus=8, own_gpus=1), 196),
        (H100, host(1600, 1500, (1000, 990), gpus=8, own_gpus=1), 196),
    ],
    ids=[
        "alone",
        "at most eight caches",
        "a pod without a limit",
        "four ranks",
        "half a GPU",
        "other caches and programs",
        "small records",
        "the last pod of a full node",
        "two verifiers in a container",
        "a limit for all pods",
        "limits that exceed the host",
    ],
)
def test_the_default_is_the_gpus_share_of_the_free_memory(demand, machine, expected_gib):
    assert budget_bytes(None, demand, machine) // GIB == expected_gib


@pytest.mark.parametrize("at_once", [1, 2, 8])
def test_verifiers_never_take_more_than_the_host_has(at_once):
    free_gib = 500
    for _ in range(8 // at_once):
        budget = budget_bytes(None, H100, host(512, free_gib, gpus=8))
        assert budget > 20 * GIB
        free_gib -= at_once * (budget + TRANSIT_BYTES) / GIB
    assert free_gib >= 8 * 2, "each still grows"


@pytest.mark.parametrize(("free_gib", "expected"), [(2, MIN_TIER_BYTES), (1, 0), (-1, 0)])
def test_too_little_memory_only_shrinks_the_default(free_gib, expected):
    assert budget_bytes(None, H100, host(64, 50, (7, free_gib))) == expected


def test_an_explicit_size_is_kept_lowered_or_refused():
    assert budget_bytes(600 * GIB, H100, host(1024, 1000, gpus=8)) == 600 * GIB
    assert budget_bytes(1, H100, host(64, 50)) == 1
    assert budget_bytes(64 * GIB, H100, host(512, 500, (70, 65))) // GIB == 62
    with pytest.raises(InvalidRequest, match=r"cache.memory_bytes: expected less than the 60\.0+ GiB .* got 64"):
        budget_bytes(64 * GIB, H100, host(512, 500, (70, 60)))


@pytest.mark.parametrize(
    ("group", "folder", "limit", "usage"),
    [
        ("0::/", "", "memory.max", "memory.current"),
        ("4:memory:/pod", "memory/", "memory.limit_in_bytes", "memory.usage_in_bytes"),
    ],
)
def test_a_container_sees_its_limit_its_gpus_and_those_of_the_host(tmp_path, group, folder, limit, usage):
    files = {
        "proc/meminfo": "MemTotal: 4194304 kB\nMemAvailable: 2097152 kB",
        "proc/self/cgroup": group,
        f"sys/fs/cgroup/{folder}{limit}": "1000",
        f"sys/fs/cgroup/{folder}{usage}": "300",
    }
    files |= {f"sys/bus/pci/drivers/nvidia/{name}": "" for name in ("0000:17:00.0", "0000:2a:00.0", "bind", "module")}
    files |= {f"dev/{name}": "" for name in ("nvidia1", "nvidiactl", "nvidia-uvm")}
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert read_host_memory(tmp_path) == HostMemory(4 * GIB, 2 * GIB, (MemoryLimit(1000, 700),), 2, 1)


def test_gpus_that_cannot_be_counted_are_taken_for_a_full_node(tmp_path):
    assert read_host_memory(tmp_path).num_gpus == 8


@pytest.mark.parametrize(("setting", "gpu_share", "expected"), [(None, None, GIB), (5, None, 5), (None, 1e-9, 0)])
def test_this_machine_is_asked_only_on_a_gpu(setting, gpu_share, expected):
    config, engine, lines = VerifierConfig(cache=CacheConfig(memory_bytes=setting)), FakeEngine(), []
    layout = block_layout(engine.blocks)
    assert choose_budget(config, engine.info, lines.append, layout, GIB, num_ranks=1, gpu_share=gpu_share) == expected
    assert ["is free for the prefix cache" in line for line in lines] == [True] * (gpu_share is not None)


def planned(line, available_gib):
    spec = spec_of(f"fake --engine vllm --draft-model none {line}")
    plan = plan_pinned_memory(spec, {}, {}, available_gib * GIB)
    configs = Configurations(spec)
    return configs.of("cache", {}, plan["cache"]), configs.of("verifier", {}, plan["verifier"]).cache


@pytest.mark.parametrize(
    ("line", "available_gib", "redis_gib"),
    [("", 4, 1), ("", 160, 20), ("", 2000, 64), (f"--set cache.redis_bytes={3 * GIB}", 160, 3)],
)
def test_serve_sizes_its_redis_and_keeps_that_from_the_verifiers(line, available_gib, redis_gib):
    shared, own = planned(line, available_gib)
    assert shared.redis_bytes == redis_gib * GIB
    assert redis_gib * GIB < own.keep_free_bytes < (redis_gib + 3) * GIB


def test_serve_keeps_nothing_free_for_another_redis():
    assert planned("--cache redis://127.0.0.1:1", 2000)[1].keep_free_bytes < 3 * GIB


def test_serve_refuses_explicit_tiers_that_only_fit_one_by_one():
    with pytest.raises(InvalidRequest, match=r"verifier.cache.memory_bytes: expected less than each verifier's 50"):
        planned(f"--verifiers 2 --set verifier.cache.memory_bytes={60 * GIB}", 100)
