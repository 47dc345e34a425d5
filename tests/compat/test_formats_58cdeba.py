"""The formats that 58cdeba introduced still open, with nothing lost. See formats/README.md."""

import json
import shutil
from dataclasses import asdict
from pathlib import Path

import pytest
from paceline.common.config.router import RouterConfig
from paceline.common.files import completions
from paceline.common.types.errors import BudgetExceeded
from paceline.common.types.requests import Budget
from paceline.evaluation.advisor.__main__ import main as advise
from paceline.router.audit.chain import list_log_files
from paceline.router.audit.reading import find_responses
from paceline.router.audit.verification import verify
from paceline.router.routes.classifier import read_classifier
from paceline.router.state_server import state_client
from paceline.router.tenants.budgets.file_store import SqliteCounters
from paceline.router.tenants.budgets.former_store import former_stores
from paceline.router.tenants.budgets.ledger import BudgetLedger
from paceline.router.tenants.budgets.redis_store import RedisCounters
from paceline.training.capture.conversations import read_conversations

from tests.compat.autoscaler_state import autoscaler_with
from tests.compat.record_http import key_paths, merge_keys
from tests.support.redis_servers import redis_client, redis_server, run_command, state_server
from tests.support.waiting import PATIENCE_S
from tests.unit.cli.cli_scripted import Scripted
from tests.unit.cli.provenance.kit import run
from tests.unit.cli.test_cli_eval_gate import Cluster
from tests.unit.router.routes.kit import complete, router, verifiers

RELEASE = Path(__file__).parent / "formats/58cdeba"
EXPECTED = json.loads((RELEASE / "expected.json").read_text())


@pytest.fixture(autouse=True)
def workspace(tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(RELEASE, tmp_path / "copy"))
    monkeypatch.setenv("PACELINE_HOME", str(tmp_path / "home"))
    return Path.cwd()


def read(name):
    return json.loads(Path(name).read_text())


def keys_of(name):
    tree = {}
    merge_keys(tree, read(name))
    return key_paths(tree)


async def test_audit_log_and_anchors():
    folder = Path("audit")
    assert [path.suffix for path in list_log_files(folder).values()] == [".zst", ".log"]
    assert [(file.findings, file.unanchored) for file in verify(folder, folder / "anchors")] == [([], 0)] * 2
    (response,) = find_responses(folder, "packed")
    assert " ".join(f"{token.id}:{token.source}" for token in response.tokens()) == EXPECTED["audit"]["packed"]
    usage = json.loads((await run("usage --folder audit --json")).stdout)["total"]
    assert usage.items() >= EXPECTED["usage"].items()


@pytest.mark.parametrize("period", ["day", "month"])
@pytest.mark.parametrize(("unit", "spent"), EXPECTED["spent"].items())
@pytest.mark.parametrize("host", ["", "on-a-network"])
async def test_budget_usage(unit, spent, period, host):
    ledger = BudgetLedger([SqliteCounters(Path("budgets"), PATIENCE_S, host)], lambda: EXPECTED["time"])
    await ledger.check("acme", [Budget(unit, period, spent + 1)])
    with pytest.raises(BudgetExceeded):
        await ledger.check("acme", [Budget(unit, period, spent)])
    await ledger.close()


async def test_budget_usage_in_redis_is_shared_with_old_routers_and_outlives_their_token(monkeypatch):
    key = "paceline-budgets:b71c221796d7465a:acme:2026-12"  # the prefix is what the release computed for this token
    monkeypatch.setenv("PACELINE_CLUSTER_TOKEN", "the-token-of-the-release")
    async with redis_server() as redis, redis_client(redis.url) as old, state_server() as state:
        config = RouterConfig(affinity_redis=redis.url, state_redis=state.url, budget_timeout_s=PATIENCE_S)

        def ledger():
            home = RedisCounters(state_client(config, "budgets", PATIENCE_S), "default")
            return BudgetLedger([home, *former_stores(config)], lambda: EXPECTED["time"])

        upgraded = ledger()
        for total in ("10", "30"):
            await run_command(old, "ZADD", key, "GT", total, "tokens 0123456789ab")
            upgraded.charge("acme", tokens=2, responses=0)
            await upgraded.sync("acme")
        assert await run_command(old, "ZCOUNT", key, "4", "4") == 1
        await upgraded.close()
        monkeypatch.setenv("PACELINE_CLUSTER_TOKEN", "a-token-that-came-later")
        rotated = ledger()
        await rotated.sync("acme")
        await rotated.close()
    assert rotated.remaining("acme", Budget("tokens", "month", 100)) == 66


def test_route_classifier():
    classifier = read_classifier(Path("classifier.json"))
    for text, probabilities in EXPECTED["classes"].items():
        assert classifier(text) == pytest.approx(probabilities)


@pytest.mark.parametrize("source", ["file", "archive"])
async def test_routes(source, workspace):
    """The version has a hash of every field and weight."""
    if source == "file":
        shutil.rmtree("routes-state")
    else:
        (workspace / "routes.yaml").write_text("[")
        (workspace / "classifier.json").unlink()
    async with verifiers() as workers, router(Path(), workers, routes_file="routes.yaml") as served:
        assert served.router.stats()["routes"]["version"] == EXPECTED["routes_version"]
        for text, model in EXPECTED["models"].items():
            assert (await complete(served, prompt=text)).json()["model"] == model


async def test_autoscaler_state(tmp_path):
    async with autoscaler_with(read("autoscaler-lease.json"), tmp_path) as (cluster, stored):
        saved = json.loads(cluster.scaler.saved_state())
        assert saved.pop("totals").items() >= stored.pop("totals").items()
        assert saved.items() >= stored.items()


def test_captured_completions():
    path = Path("completions.jsonl")
    settings, *stored = map(json.loads, path.read_text().splitlines())
    assert settings.pop("paceline_answers") == 1
    with completions.CompletionLog(path, settings) as log:
        for completion, fields in zip(log.existing, stored, strict=True):
            assert json.loads(json.dumps(asdict(completion))).items() >= fields.items()
    with read_conversations([Path("prompts.jsonl")]) as conversations:
        assert {each.digest for each in conversations} == {fields["conversation"] for fields in stored}


def test_an_eval_report_is_a_baseline_and_new_ones_keep_its_keys():
    gate = "--scorer numeric --baseline eval.json --max-speedup-drop 1"
    cluster = Cluster()
    with Scripted(cluster.script) as cluster.server:
        assert cluster.run(f"{gate} --json new.json").exit_code == 0
        cluster.accepted = 1
        assert cluster.run(f"{gate} --max-acceptance-drop 0.05").exit_code == 3
        cluster.replies["b"] = "5"
        assert cluster.run(gate).exit_code == 3
    assert keys_of("eval.json") - keys_of("new.json") == set()


def test_new_advice_keeps_the_keys_of_the_report():
    """Only users' programs read this report."""
    assert advise([*EXPECTED["advise_arguments"], "--json", "new.json"]) == 0
    assert read("new.json")["format_version"] == read("advice.json")["format_version"]
    assert keys_of("advice.json") - keys_of("new.json") == set()
