"""Live capture stores what was served, only for tenants that opted in, within memory and disk budgets."""

import os
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from paceline.cache.targets import Sample, TargetCache, TargetCacheWriter
from paceline.cache.targets.verify import verify
from paceline.common.config.verifier import CaptureConfig, TargetEngineConfig, VerifierConfig
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.params import SamplingParams
from paceline.engine.bits import bf16_bits
from paceline.engine.interface import HiddenStatesSpec, Slice, StepPlan
from paceline.verifier.capture import CapturePolicy
from paceline.verifier.capture_assembly import build_capture
from paceline.verifier.capture_store import CacheRotation, CaptureStore

from tests.unit.cache.targets.target_cache_kit import SPEC, same, sample
from tests.unit.verifier.capture_kit import ALL, LAYERS, MEMORY, Target, engine
from tests.unit.verifier.verifier_kit import VOCAB, opening


def in_one_step(found: Sample) -> Sample:
    """Compute the expected sample with a single forward pass."""
    tokens, fake = tuple(found.input_ids.tolist()), engine()
    assert fake.reserve("all", len(tokens))
    piece = Slice("all", 0, tokens, 0, SamplingParams(), 1, hidden=True)
    [hidden] = fake.step(StepPlan(0, (piece,), HiddenStatesSpec(LAYERS, last=True))).hidden
    assert hidden is not None
    assert hidden.last is not None
    return replace(found, hidden=bf16_bits(hidden.layers), last_hidden=bf16_bits(hidden.last))


drafts = st.lists(st.lists(st.integers(0, VOCAB - 1), max_size=4), min_size=1, max_size=6)


@settings(max_examples=40)
@given(
    prompts=st.lists(st.lists(st.integers(0, VOCAB - 1), min_size=1, max_size=40), min_size=1, max_size=3),
    rounds=st.lists(drafts, min_size=3, max_size=3),
    step_tokens=st.integers(4, 64),
)
def test_captured_samples_match_the_served_tokens(
    prompts: list[list[int]], rounds: list[list[list[int]]], step_tokens: int
) -> None:
    target = Target(ALL, step_tokens=step_tokens)
    plain = Target(CapturePolicy(frozenset()), step_tokens=step_tokens)
    sources = [opening(f"s{i}", prompt, max_tokens=40) for i, prompt in enumerate(prompts)]
    for entry in (target, plain):
        for source in sources:
            entry.open(source)
        for number in range(6):
            for source, theirs in zip(sources, rounds, strict=False):
                if number < len(theirs):
                    entry.submit(source, number + 1, theirs[number])
            while entry.verifier.num_waiting_rounds:
                entry.step()
        for source in sources:
            entry.verifier.release(source.session_id, 1)
    assert target.committed == plain.committed, "capturing changed the output"
    assert not plain.kept
    wanted = {}
    for source in sources:
        all_tokens = (*source.tokens, *target.committed[source.session_id])
        wanted[all_tokens[:-1]] = (*(0,) * source.prompt_len, *(1,) * (len(all_tokens) - 1 - source.prompt_len))
    wanted = {tokens: mask for tokens, mask in wanted.items() if any(mask)}
    found = {tuple(entry.input_ids.tolist()): tuple(entry.loss_mask.tolist()) for entry in target.kept}
    assert found == wanted, "all but the last token of every output, which no step has fed"
    assert all(same(entry, in_one_step(entry)) for entry in target.kept)


def test_only_the_configured_fraction_of_opted_in_tenants_is_captured() -> None:
    choice = CapturePolicy(frozenset({"yes"}), fraction=0.25)
    assert not any(choice.selects(f"s{i}", "no") for i in range(100))
    taken = [choice.selects(f"s{i}", "yes") for i in range(4000)]
    assert 0.2 < np.mean(taken) < 0.3
    assert taken == [choice.selects(f"s{i}", "yes") for i in range(4000)]
    target = Target(CapturePolicy(frozenset({"yes"})))
    for tenant in ("yes", "no"):
        target.generate(opening(tenant, tenant=tenant, max_tokens=8), [()] * 4)
    assert len(target.kept) == 1


def test_captured_sessions_bypass_the_prefix_cache() -> None:
    target = Target(CapturePolicy(frozenset({"yes"})))
    prompt = [position % VOCAB for position in range(40)]
    for tenant in ("yes", "yes", "no", "no"):
        target.generate(opening(f"{tenant}{len(target.committed)}", prompt, tenant=tenant, max_tokens=8), [()] * 3)
    assert [len(entry.input_ids) for entry in target.kept] == [42, 42]


def test_a_migrated_session_is_captured_in_full() -> None:
    target = Target(ALL)
    first = opening("a", max_tokens=20)
    output = target.generate(first, [()] * 4)
    target.kept.clear()
    target.generate(opening("b", first.tokens, committed=output, max_tokens=20), [(), ()])
    [found] = target.kept
    assert int(found.loss_mask.sum()) == 5
    assert same(found, in_one_step(found))


def test_a_new_lease_keeps_what_was_computed() -> None:
    target = Target(ALL)
    first = opening("a", max_tokens=20)
    target.open(first)
    for round_id in (1, 2, 3):
        target.submit(first, round_id)
        target.step()
    output = tuple(target.committed["a"])
    again = opening("a", first.tokens, committed=output, max_tokens=20, lease_epoch=2, router_id="r2")
    target.open(again)
    target.submit(again, 1)
    target.step()
    assert target.verifier.release("a", 2)
    [found] = target.kept
    assert tuple(found.input_ids.tolist()) == (*first.tokens, *output)
    assert same(found, in_one_step(found))


def test_a_failed_step_keeps_nothing_of_its_sessions() -> None:
    target = Target(ALL)
    source = opening("a", max_tokens=20)
    target.open(source)
    for round_id in (1, 2):
        target.submit(source, round_id)
        target.step()
    target.submit(source, 3)
    plan = target.verifier.plan(0.0)
    assert plan is not None
    target.verifier.fail(plan, 0.0)
    assert not target.kept
    assert target.engine.counts.empty == 1


def test_sessions_over_the_memory_budget_are_dropped_and_counted() -> None:
    row = 2 * (len(LAYERS) + 1) * engine().info.hidden_size
    target = Target(ALL, memory=10 * row)
    assert len(target.generate(opening("a", max_tokens=20), [()] * 12)) == 12
    assert (target.engine.counts.out_of_memory, target.kept) == (1, [])
    target.generate(opening("b", max_tokens=20), [()] * 5)
    assert (target.engine.counts.queued, len(target.kept)) == (1, 1), "its memory budget was not released"
    full = Target(ALL, capacity_bytes=0)
    full.generate(opening("a", max_tokens=20), [()] * 5)
    assert (full.engine.counts.out_of_memory, full.engine.counts.queued) == (1, 0)


def test_the_oldest_cache_is_deleted_when_the_folder_is_full(tmp_path: Path) -> None:
    size = sum(part.nbytes for part in sample(0, 40).parts)
    retention = 8 * (4 * size + 4000)
    segments = CacheRotation(tmp_path, SPEC, retention_bytes=retention)
    for _ in range(100):
        segments.write(sample(0, 40))
    segments.close()
    caches = sorted(path for path in tmp_path.iterdir())
    assert sum(file.stat().st_size for path in caches for file in path.iterdir()) <= retention
    assert [path.name for path in caches][-1] == "000019" or len(caches) < 9
    assert int(caches[0].name) > 0
    for path in caches:
        assert verify(TargetCache.open(path)).intact
    assert same(replace(TargetCache.open(caches[-1])[0], key=0), sample(0, 40))


def test_a_killed_verifiers_cache_is_sealed_on_the_next_start(tmp_path: Path) -> None:
    left = TargetCacheWriter(tmp_path / "000000", SPEC)
    left.write(sample(0))
    CacheRotation(tmp_path, SPEC, retention_bytes=1 << 20)
    assert not (tmp_path / "000000/manifest.json").exists(), "somebody is at work there"
    left.close()
    segments = CacheRotation(tmp_path, SPEC, retention_bytes=1 << 20)
    assert len(TargetCache.open(tmp_path / "000000")) == 1
    segments.write(sample(1))
    segments.close()
    assert len(TargetCache.open(tmp_path / "000001")) == 1


def test_the_store_writes_asynchronously_and_bounds_its_queue(tmp_path: Path) -> None:
    size = sum(part.nbytes for part in sample(0).parts)
    store = CaptureStore(CacheRotation(tmp_path, SPEC, retention_bytes=1 << 20), queue_bytes=size)
    assert store.put(size, lambda: sample(0))
    assert not store.put(size + 1, lambda: sample(1))
    store.close()
    assert len(TargetCache.open(tmp_path / "000000")) == 1


def test_a_sample_that_cannot_be_written_is_lost_and_no_other(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    store = CaptureStore(CacheRotation(tmp_path, SPEC, retention_bytes=1 << 20), queue_bytes=MEMORY)
    wrong = replace(sample(0), hidden=sample(0).last_hidden)
    for entry in (sample(0), wrong, sample(1)):
        assert store.put(1, lambda entry=entry: entry)  # type: ignore[misc]
    store.close()
    assert (store.written.num_samples, store.written.num_failed) == (2, 1)
    assert "target_hidden_states: expected" in caplog.text
    assert len(TargetCache.open(tmp_path / "000000")) == 2


def test_a_configuration_is_refused_by_name(tmp_path: Path) -> None:
    def configured(**capture: Any) -> VerifierConfig:
        return VerifierConfig(engine=TargetEngineConfig(model="fake"), capture=CaptureConfig(**capture))

    assert build_capture(configured(), engine()) is None
    with pytest.raises(InvalidRequest, match=r"capture.tenants: expected at least one tenant"):
        build_capture(configured(folder=str(tmp_path)), engine())
    with pytest.raises(InvalidRequest, match=r"capture.layers"):
        build_capture(configured(folder=str(tmp_path), tenants=("*",), layers=(9,)), engine())
    capture = build_capture(configured(folder=str(tmp_path / "c"), tenants=("*",)), engine())
    assert capture is not None
    assert capture.close().startswith("captured 0 sessions")


def test_caches_are_private_and_rotation_keeps_the_users_numbered_folders(tmp_path: Path) -> None:
    mine = [tmp_path / name / "notes" for name in ("2026", "000000", "20261224")]
    for path in mine:
        path.parent.mkdir()
        path.write_text("mine")
        os.utime(path.parent, (0, 0))
    caches = CacheRotation(tmp_path, SPEC, retention_bytes=1)
    for _ in range(3):
        caches.write(sample(0))
    caches.close()
    assert [list(path.parent.iterdir()) for path in mine] == [[path] for path in mine]
    (shard,) = tmp_path.glob("*/shard-*")
    assert (shard.stat().st_mode & 0o777, shard.parent.stat().st_mode & 0o777) == (0o600, 0o700)
