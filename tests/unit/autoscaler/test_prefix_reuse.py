"""The simulator replays a trace's `hash_ids`, and the planner sizes the pool for what is not cached."""

import json

import pytest
from paceline.common.files.traces import read_trace

from tests.unit.autoscaler.test_simulator import run


def trace(tmp_path, block_ids, gap_ms=10_000):
    """Each block has 10,000 tokens, of which the default profile prefills one in time."""
    lines = (
        json.dumps(
            {"timestamp_ms": gap_ms * index, "input_length": 10_000 * len(ids), "output_length": 1, "hash_ids": ids}
        )
        for index, ids in enumerate(block_ids)
    )
    (tmp_path / "t.jsonl").write_text("\n".join(lines))
    return {"trace": str(tmp_path / "t.jsonl"), "duration_s": gap_ms * len(block_ids) / 1000}


def test_only_a_common_prefix_is_reused(tmp_path):
    result = run(workload=trace(tmp_path, [[1, 2], [1, 2, 3], [2, 3], [1, 4]]))
    assert (result.latencies.ttft_s <= 2).tolist() == [False, True, False, True]
    assert result.summary()["best_possible_%"] == 50


def test_the_copies_of_a_scaled_trace_share_no_prefix(tmp_path):
    result = run(workload=trace(tmp_path, [[1, 2], [1, 2]], gap_ms=100_000) | {"scale": 3})
    assert result.summary()["best_possible_%"] == 50


def test_cache_hits_lower_the_pool_size(tmp_path):
    def gpu_hours(block_ids):
        return run(workload=trace(tmp_path, block_ids, gap_ms=500), autoscale=True, verifiers=1).gpu_hours

    assert gpu_hours([[1]] * 200) < 0.6 * gpu_hours([[number] for number in range(200)])


@pytest.mark.parametrize("cell", ['"[1, 2]"', "1 2", "1.0 2.0", "a9f|b0c"])
def test_block_ids_in_a_table_follow_their_rows(tmp_path, cell):
    (tmp_path / "t.csv").write_text(f"time_s,input_length,output_length,hash_ids\n9,5,5,{cell}\n3,5,5,N/A\n4,5,5\n")
    assert list(map(len, read_trace(tmp_path / "t.csv").block_ids)) == [0, 0, 2]
