"""Cores are counted from the topology and the CPU quotas of stand-in /proc and /sys trees."""

import pytest
from paceline.common.runtime.machine.cores import usable_cores, useful_threads


def write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"{text}\n")


@pytest.mark.parametrize(
    ("cpus", "cores"), [(range(16), 8), (range(8), 8), ({0, 1, 2, 8, 9}, 3), ({0, 8}, 2), ({5}, 1), (range(20), 12)]
)
def test_hyperthreads_count_once(tmp_path, cpus, cores):
    for cpu in range(16):
        write(tmp_path / f"sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list", f"{cpu % 8},{cpu % 8 + 8}")
    assert usable_cores(cpus, tmp_path) == cores


def v1(folder, quota):
    return {f"{folder}/cpu.cfs_quota_us": quota, f"{folder}/cpu.cfs_period_us": 50000}


@pytest.mark.parametrize(
    ("membership", "files", "cores"),
    [
        ("", {}, 64),
        ("0::/", {"cpu.max": "max 100000"}, 64),
        ("0::/", {"cpu.max": "450000 100000"}, 4),
        ("0::/", {"cpu.max": "20000 100000"}, 1),
        ("0::/", {"cpu.max": "9900000 100000"}, 64),
        ("0::/", {"cpu.max": "1 0"}, 64),
        ("0::/pod/app", {"pod/cpu.max": "300000 100000", "pod/app/cpu.max": "800000 100000"}, 3),
        ("0::/pod/app", {"pod/cpu.max": "max 100000", "pod/app/cpu.max": "800000 100000"}, 8),
        ("1:cpu:/", v1("cpu", -1), 64),
        ("1:cpu,cpuacct:/docker/hidden\n0::/", v1("cpu,cpuacct", 300000), 6),
        ("1:cpuacct,cpu:/pod/app", v1("cpu/pod", 250000) | v1("cpu/pod/app", -1), 5),
        ("2:cpuset:/other\n1:cpu:/", v1("cpu/other", 50000), 64),
    ],
)
def test_the_tightest_quota_applies(tmp_path, membership, files, cores):
    write(tmp_path / "proc/self/cgroup", membership)
    for name, text in files.items():
        write(tmp_path / "sys/fs/cgroup" / name, text)
    assert usable_cores(range(64), tmp_path) == cores


@pytest.mark.parametrize(("millions", "threads"), [(0, 2), (135, 8), (600, 37), (8000, 500)])
def test_small_models_use_few_threads(millions, threads):
    assert useful_threads(millions * 10**6) == threads
