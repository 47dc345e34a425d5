"""A worker with too little memory to start reports the sizes before the kernel kills it."""

import pytest
from paceline.common.runtime.programs.command import EXIT_USAGE
from paceline.common.runtime.programs.memory_guard import exit_before_oom
from paceline.common.types.errors import InvalidRequest
from paceline.engine.assembly import EngineSpec, load_engine

from tests.support.waiting import until_blocking
from tests.unit.engine.test_weight_cache import save_model

MIB = 1 << 20


def test_a_model_that_cannot_fit_is_refused_before_it_is_packed(tmp_path):
    save_model("llama", tmp_path)
    lines = []
    with pytest.raises(
        InvalidRequest, match=r"memory: .* for its weights, 1048576\.00 GiB for other caches .* available"
    ):
        load_engine(EngineSpec(str(tmp_path), host_reserved_bytes=1 << 50), lines.append)
    assert not any("packing" in line for line in lines)


def test_a_start_that_approaches_the_limit_ends_with_the_sizes(tmp_path):
    def write(name, content):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "staged").write_text(content)
        (tmp_path / "staged").replace(tmp_path / name)

    write("proc/self/cgroup", "0::/")
    write("sys/fs/cgroup/memory.max", str(512 * MIB))
    write("sys/fs/cgroup/memory.current", str(512 * MIB))
    write("sys/fs/cgroup/memory.stat", f"inactive_file {100 * MIB}")  # the page cache is reclaimable
    lines, codes = [], []
    with exit_before_oom(lines.append, tmp_path, codes.append):
        write("sys/fs/cgroup/memory.stat", f"inactive_file {12 * MIB}")
        until_blocking(lambda: codes, "the guard to end the process")
    assert codes == [EXIT_USAGE]
    assert lines[0].startswith("memory: starting has already taken 500 MiB of the limit of 512 MiB")
