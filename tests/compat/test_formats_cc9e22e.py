"""The formats that cc9e22e introduced still open, with nothing lost. See formats/README.md."""

import json
import shutil
from pathlib import Path

import pytest
from paceline.cache.targets import TargetCache
from paceline.common.config.learner import LearnerConfig
from paceline.common.files import completions
from paceline.common.types.params import SamplingParams, SpeculationParams
from paceline.common.types.requests import Budget
from paceline.drafters.hidden import checkpoint
from paceline.drafters.versions.folder import LearningFolder
from paceline.drafters.versions.identity import default_folder
from paceline.drafters.versions.traffic import list_traffic
from paceline.engine.loader import resolver
from paceline.router.audit.reading import find_responses
from paceline.router.audit.verification import verify
from paceline.router.rounds.sessions.session import SessionSpec
from paceline.router.tenants.budgets.file_store import SqliteCounters
from paceline.router.tenants.budgets.ledger import BudgetLedger
from paceline.router.tenants.receipt_stores import SqliteReceipts
from paceline.router.tenants.receipts import Receipt
from paceline.training.learner.cycle import run_cycle
from paceline.training.learner.loop import Learner
from paceline.training.learner.run import Run, caches_by_age
from paceline.training.learner.serving import owning

from tests.support.waiting import PATIENCE_S
from tests.unit.cli.provenance.kit import run
from tests.unit.training.learner.test_loop import Process

FORMATS = Path(__file__).parent / "formats"
EXPECTED = json.loads((FORMATS / "cc9e22e/expected.json").read_text())
NOW = EXPECTED["time"]
LEARNER = LearnerConfig(**EXPECTED["learner"])


@pytest.fixture(autouse=True)
def workspace(tmp_path, monkeypatch):
    shutil.copytree(FORMATS / "target", tmp_path / "target")
    monkeypatch.chdir(shutil.copytree(FORMATS / "cc9e22e", tmp_path / "copy"))
    monkeypatch.setenv("PACELINE_HOME", str(tmp_path / "home"))
    monkeypatch.setenv("PACELINE_KERNELS", "torch")  # a new home would compile the native ones


def assert_keeps(today, released):
    """Today's value may have further keys, at any depth."""
    if isinstance(released, dict):
        for key, value in released.items():
            assert_keeps(today[key], value)
    elif isinstance(released, list):
        for pair in zip(today, released, strict=True):
            assert_keeps(*pair)
    else:
        assert today == released


async def test_audit_log_and_anchors():
    folder = Path("audit")
    assert [(file.findings, file.unanchored) for file in verify(folder, folder / "anchors")] == [([], 0)] * 2
    for name, tokens in EXPECTED["audit"].items():
        (response,) = find_responses(folder, name)
        assert " ".join(f"{token.id}:{token.source}" for token in response.tokens()) == tokens
    assert_keeps(json.loads((await run("usage --folder audit --json")).stdout)["total"], EXPECTED["usage"])


@pytest.mark.parametrize("host", ["", "host-a", "host/b", "a-new-host"])
async def test_every_host_counts_the_budget_usage_of_all(host):
    ledger = BudgetLedger([SqliteCounters(Path("budgets"), PATIENCE_S, host)], lambda: NOW)
    await ledger.sync("acme")
    await ledger.close()
    for period in ("day", "month"):
        for unit, spent in EXPECTED["spent"].items():
            assert ledger.remaining("acme", Budget(unit, period, 1000)) == 1000 - spent


@pytest.mark.parametrize("host", ["", "host-a"])
async def test_a_receipt_pays_for_one_resume_of_its_own_output(host):
    store = SqliteReceipts(Path("budgets"), PATIENCE_S, host, lambda: NOW)

    async def num_paid(session_id, committed):
        sampling = SamplingParams(seed=7, max_tokens=16)
        spec = SessionSpec(session_id, (1, 2, 3), sampling, SpeculationParams(), tenant="acme", committed=committed)
        return (await Receipt(store, "big", spec, "any key").redeem()).paid_until

    try:
        assert await num_paid("redeemed", (4, 5)) is None
        assert await num_paid("open", (4, 9)) is None
        assert await num_paid("open", (4, 5)) == 4
        assert await num_paid("open", (4, 5)) is None
    finally:
        await store.close()


def test_the_learners_state_and_its_default_folder():
    folder = LearningFolder("learn")
    stored = json.loads(folder.state_file.read_text())
    assert stored.pop("format_version") == 1
    assert_keeps(folder.read().model_dump(), stored)
    assert_keeps(folder.read().status(NOW), EXPECTED["status"])
    assert default_folder(LEARNER).name == EXPECTED["default_folder"]


def test_the_learner_applies_the_verdict_and_keeps_its_versions_and_data():
    folder = LearningFolder("learn")
    with owning(LEARNER):
        Learner(LEARNER, Process).tick(NOW)
    versions = folder.read().versions
    assert [version.state for version in versions] == ["superseded", "serving"]
    for version in versions:
        checkpoint.load(folder.versions / version.model_id, resolver.resolve("../target"))
    caches = caches_by_age(folder)
    assert [summary.tenants for _, summary in caches] == [("initech",), ("acme",)]
    for path, summary in caches:
        samples = [*TargetCache.open(path / "training"), *TargetCache.open(path / "held-out")]
        assert sum(len(sample.input_ids) for sample in samples) == summary.num_tokens == 48 * 14
    (file,) = list_traffic(folder.traffic)
    (completion,) = completions.load(file.path).completions
    assert (file.tenant, completion.prompt, completion.tokens) == ("initech", (3, 4), (5, 6, 7))


def test_the_cycle_that_the_release_began_completes():
    config = LEARNER.model_copy(update={"epochs": 0.5})
    with owning(config) as state:
        result = run_cycle(config, Run(LearningFolder("learn"), state.cycle), state)
    assert result.message.startswith("held-out τ")
