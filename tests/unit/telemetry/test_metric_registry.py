"""Metric storage that several processes share."""

import shutil
from pathlib import Path

import pytest
from paceline.telemetry import metrics
from paceline.telemetry.registry import MetricRegistry

TOKENS, RUNNING, LENGTH = metrics.PROMPT_TOKENS, metrics.RUNNING, metrics.VERIFY_LENGTH


def test_histogram_buckets_include_their_upper_bound() -> None:
    registry = MetricRegistry()
    lengths = registry.histogram(LENGTH, "m")
    for value in (0, 1, 1, 4, 5, 99):
        lengths.observe(value)
    lengths.observe(2, count=10)
    *buckets, total = registry.totals()[LENGTH.name, ("m",)]
    assert dict(zip(LENGTH.buckets, buckets, strict=False)) == {
        0: 1, 1: 2, 2: 10, 3: 0, 4: 1, 6: 1, 8: 0, 12: 0, 16: 0, 32: 0, 64: 0,
    }  # fmt: skip
    assert (buckets[-1], total) == (1, 0 + 1 + 1 + 4 + 5 + 99 + 20)


def test_every_process_reports_the_totals_of_all(tmp_path: Path) -> None:
    registries = [MetricRegistry(tmp_path) for _ in range(3)]
    for number, registry in enumerate(registries, 1):
        registry.scalar(RUNNING).set(number)
        registry.scalar(TOKENS, f"model {number % 2}").inc(10 * number)
        registry.histogram(LENGTH, "m").observe(number)
        registry.scalar(metrics.BUILD_INFO, "router", "1").set(1)
    for registry in registries:
        totals = registry.totals()
        assert totals[RUNNING.name, ()] == [6]
        assert (totals[TOKENS.name, ("model 0",)], totals[TOKENS.name, ("model 1",)]) == ([20], [40])
        assert totals[LENGTH.name, ("m",)][-1] == 6
        assert totals[metrics.BUILD_INFO.name, ("router", "1")] == [1], "merged by maximum, not by sum"


def test_counters_of_a_killed_process_survive_and_continue(tmp_path: Path) -> None:
    survivor, killed = MetricRegistry(tmp_path), MetricRegistry(tmp_path)
    for registry in (survivor, killed):
        registry.scalar(RUNNING).set(4)
        registry.scalar(TOKENS, "m").inc(5)
    del killed, registry
    assert (survivor.totals()[RUNNING.name, ()], survivor.totals()[TOKENS.name, ("m",)]) == ([4], [10])
    with next(tmp_path.glob("1.series")).open("a") as index:
        index.write('["paceline_prompt_tok')  # killed in the middle of a write
    successor = MetricRegistry(tmp_path)
    assert survivor.totals()[RUNNING.name, ()] == [4]
    successor.scalar(TOKENS, "m").inc(1)
    successor.scalar(TOKENS, "another").inc(7)
    for registry in (survivor, successor):
        assert (registry.totals()[TOKENS.name, ("m",)], registry.totals()[TOKENS.name, ("another",)]) == ([11], [7])
    assert len(list(tmp_path.glob("*.numbers"))) == 2


def test_a_mirrored_counter_continues_after_a_restart(tmp_path: Path) -> None:
    first = MetricRegistry(tmp_path)
    first.scalar(metrics.ROUTER_TIME).advance_to(3)
    del first
    second = MetricRegistry(tmp_path)
    counter = second.scalar(metrics.ROUTER_TIME)
    counter.advance_to(1)
    counter.advance_to(2.5)
    assert second.totals()[metrics.ROUTER_TIME.name, ()] == [5.5]


def test_series_beyond_the_capacity_are_dropped(caplog: pytest.LogCaptureFixture) -> None:
    registry = MetricRegistry(max_values=2)
    for name in "abc":
        registry.scalar(TOKENS, name).inc()
    assert [labels for _, labels in registry.totals()] == [("a",), ("b",)]
    assert "series ('c',) of paceline_prompt_tokens_total is not recorded" in caplog.text


def test_worker_churn_reuses_retired_storage(tmp_path: Path) -> None:
    registry, other = MetricRegistry(tmp_path, max_values=2), MetricRegistry(tmp_path)
    for worker in range(10):
        registry.retire(lambda key: key[0] == metrics.LINK_LOSSES.name)
        registry.scalar(metrics.LINK_LOSSES, "draft", str(worker)).inc()
        registry.scalar(metrics.LOST_ROUNDS).inc()
    assert other.totals() == {(metrics.LINK_LOSSES.name, ("draft", "9")): [1], (metrics.LOST_ROUNDS.name, ()): [10]}


@pytest.mark.parametrize("deleted", ["*.series", "*.numbers", "the folder"])
def test_totals_survive_deleted_files(tmp_path: Path, deleted: str) -> None:
    folder = tmp_path / "host" / "metrics"
    registries = [MetricRegistry(folder) for _ in range(2)]
    counters = [registry.scalar(TOKENS, "old") for registry in registries]
    for path in folder.glob(deleted):
        path.unlink()
    if deleted == "the folder":
        shutil.rmtree(folder.parent)
    for registry, counter in zip(registries, counters, strict=True):
        registry.scalar(RUNNING).set(5)
        registry.restore_files()
        counter.inc()
    for registry in (*registries, MetricRegistry(folder)):
        assert registry.totals() == {(TOKENS.name, ("old",)): [2], (RUNNING.name, ()): [10]}


def test_a_full_disk_only_delays_sharing(tmp_path: Path) -> None:
    registry, other = MetricRegistry(tmp_path), MetricRegistry(tmp_path)
    (tmp_path / "0.series").unlink()
    for name in ("0.series", "0.new"):
        (tmp_path / name).symlink_to("/dev/full")
    registry.scalar(TOKENS, "m").inc()
    assert registry.totals() == {(TOKENS.name, ("m",)): [1]}
    (tmp_path / "0.new").unlink()
    registry.restore_files()
    assert other.totals() == registry.totals()


def test_an_unusable_folder_leaves_the_values_private(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    registry = MetricRegistry(tmp_path / "file" / "metrics")
    registry.scalar(RUNNING).set(1)
    assert registry.totals() == {(RUNNING.name, ()): [1]}
