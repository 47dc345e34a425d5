"""Huge pages and NUMA interleaving are used where the system offers them, and are no error elsewhere."""

import errno
import mmap
import os
from concurrent.futures import ThreadPoolExecutor

import pytest
from paceline.engine import numa
from paceline.engine.hardware import advise_huge_pages, map_huge_pages

MPOL_BIND = 2
NODES = range(64)  # Linux ignores those that do not exist
needs_policies = pytest.mark.skipif(numa.memory_policy() != numa.MPOL_DEFAULT, reason="no memory policy can be set")


def test_a_kernel_may_refuse_huge_pages():
    class Refusing(mmap.mmap):
        def madvise(self, advice):
            self.advice = advice
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))

    memory = Refusing(-1, 16)
    advise_huge_pages(memory)
    assert memory.advice == mmap.MADV_HUGEPAGE


def test_a_system_may_lack_the_advice(monkeypatch):
    monkeypatch.delattr(mmap, "MADV_HUGEPAGE")
    assert map_huge_pages(16)[:] == bytes(16)


def test_only_the_nodes_of_the_given_cpus_count(tmp_path):
    for cpu, node in enumerate((0, 0, 1, 12)):
        (tmp_path / f"sys/devices/system/cpu/cpu{cpu}/node{node}").mkdir(parents=True)
    assert numa.nodes_of({0, 1}, tmp_path) == {0}
    assert numa.nodes_of(range(6), tmp_path) == {0, 1, 12}


@needs_policies
def test_new_threads_interleave_too_and_the_policy_is_restored():
    with numa.interleaved_memory(NODES), ThreadPoolExecutor(1) as pool:
        assert numa.memory_policy() == pool.submit(numa.memory_policy).result() == numa.MPOL_INTERLEAVE
    assert numa.memory_policy() == numa.MPOL_DEFAULT


@pytest.mark.parametrize("nodes", [(), (0,), (1022, 1023)], ids=["unknown", "one", "refused"])
def test_nothing_changes_without_several_usable_nodes(nodes):
    before = numa.memory_policy()
    with numa.interleaved_memory(nodes):
        assert numa.memory_policy() == before


@needs_policies
def test_the_users_policy_is_kept():
    assert numa.set_memory_policy(MPOL_BIND, NODES)
    try:
        with numa.interleaved_memory(NODES):
            assert numa.memory_policy() == MPOL_BIND
        assert numa.memory_policy() == MPOL_BIND
    finally:
        numa.set_memory_policy(numa.MPOL_DEFAULT, ())
