"""The verifier's metrics after known steps."""

from paceline.cache.prefixes.memory import MemoryTier
from paceline.cache.prefixes.record import Link, Record
from paceline.cache.prefixes.tiers import TieredCache
from paceline.common.types.facts import StepRun
from paceline.common.types.messages import StepReport
from paceline.verifier.metrics import VerifierMetrics

from tests.unit.verifier.verifier_kit import make_verifier, opening, run_step, task


def test_metrics_cover_steps_the_kv_cache_and_cache_tiers() -> None:
    verifier, engine = make_verifier()
    tiers = TieredCache(MemoryTier(1 << 20), {})
    metrics = VerifierMetrics(verifier, tiers)
    for name in ("a", "b"):
        verifier.open(opening(name), 0.0)
    verifier.submit("r1", task(opening("a")), 0.0)
    run_step(verifier, engine)
    metrics.record_step(StepRun(StepReport(1, 1, 3, 20_000, 0, 2, 7), "m", 0, 1, ()))
    metrics.record_step(StepRun(StepReport(2, 3, 4, 0, 0, 3, 9), "m", 0, 1, (), error="it broke"))
    tiers.memory.put(Link(bytes(32), None, 5), Record.of(bytes(32), b"12345"))
    tiers.memory.put(Link(b"orphan", b"unknown", 5), Record.of(bytes(32), b"12345"))
    tiers.prompt_tokens.update(redis=48, computed=5)
    samples = dict(line.rsplit(" ", 1) for line in metrics.text().splitlines() if line[0] != "#")
    found = {name: float(value) for name, value in samples.items()}
    assert (found["paceline_sessions"], found["paceline_rounds_waiting"]) == (2, 0)
    held, free = (found[f'paceline_kv_tokens{{state="{state}"}}'] for state in ("held", "free"))
    assert held == verifier.num_used_kv_tokens > 0
    assert held + free == verifier.info.kv_tokens
    assert found["paceline_step_seconds_count"] == 2
    assert (found["paceline_step_rows_total"], found["paceline_step_sessions_total"]) == (7, 4)
    assert (found["paceline_preemptions_total"], found["paceline_recomputed_tokens_total"]) == (3, 9)
    assert found["paceline_failed_steps_total"] == 1
    sources = [
        found[f'paceline_cache_prompt_tokens_total{{source="{name}"}}'] for name in ("redis", "folder", "computed")
    ]
    assert sources == [48, 0, 5]
    records = {
        name: found[f'paceline_cache_records_total{{event="{name}",tier="memory"}}'] for name in ("kept", "refused")
    }
    assert (records, found["paceline_cache_bytes"]) == ({"kept": 1, "refused": 1}, 4096)
