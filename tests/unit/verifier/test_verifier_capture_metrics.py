"""The metrics that live capture exports."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest
from paceline.cache.targets import TargetCache
from paceline.common.config.common import Telemetry
from paceline.telemetry import metering, names
from paceline.verifier.capture_assembly import Capture
from paceline.verifier.capture_metrics import register_capture_metrics
from paceline.verifier.capture_store import CacheRotation, CaptureStore

from tests.support.waiting import FOREVER_S, bounded
from tests.unit.cache.targets.target_cache_kit import SPEC
from tests.unit.telemetry.telemetry_collector import collecting
from tests.unit.verifier.capture_kit import ALL, LAYERS, MEMORY, Target, engine
from tests.unit.verifier.verifier_kit import opening


async def test_a_collector_receives_stored_and_dropped_counts(tmp_path: Path) -> None:
    info, spec = engine().info, replace(SPEC, target_layer_ids=LAYERS)
    segments = CacheRotation(tmp_path, replace(spec, hidden_size=info.hidden_size), retention_bytes=1 << 20)
    store = CaptureStore(segments, queue_bytes=MEMORY)
    target = Target(ALL, memory=10 * 2 * 3 * info.hidden_size, store=store.put)
    async with collecting() as collector:
        figures = metering.setup(collector.config(), "verifier", "inc-1", interval_s=3600)
        register_capture_metrics(Capture(target.engine, store), figures.meter)
        target.generate(opening("kept", max_tokens=20), [()] * 5)
        target.generate(opening("too long", max_tokens=20), [()] * 12)
        target.generate(opening("nothing said", max_tokens=20), [()])
        target.open(opening("under way", max_tokens=20))
        target.submit(opening("under way", max_tokens=20), 1)
        target.step()
        store.close()
        await asyncio.to_thread(figures.shutdown)
    found = TargetCache.open(tmp_path / "000000")
    held = len(opening("under way").tokens) * 2 * 3 * info.hidden_size
    assert collector.metrics.latest == {
        (names.CAPTURE_SAMPLES,): 1,
        (names.CAPTURE_TOKENS,): int(found.lengths.sum()),
        (names.CAPTURE_BYTES,): found.shard_end(0),
        (names.CAPTURE_DROPPED, "memory"): 1,
        (names.CAPTURE_DROPPED, "disk"): 0,
        (names.CAPTURE_DROPPED, "elsewhere"): 0,
        (names.CAPTURE_DROPPED, "empty"): 1,
        (names.CAPTURE_MEMORY, "serving"): held,
        (names.CAPTURE_MEMORY, "waiting"): 0,
    }
    assert collector.metrics.resource[names.SERVICE_NAME] == "paceline-verifier"


async def test_export_to_an_unresponsive_collector_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metering, "EXPORT_DEADLINE_S", FOREVER_S)
    figures = metering.setup(Telemetry(otlp_endpoint="http://127.0.0.1:1"), "verifier", "inc-1")
    figures.meter.create_counter("paceline.test").add(1)
    await bounded(asyncio.to_thread(figures.shutdown, 0.5))
