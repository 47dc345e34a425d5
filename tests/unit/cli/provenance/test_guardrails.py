"""Guardrails on synthetic rounds, and in a router whose drafter degrades."""

import asyncio
import itertools
import json
import random
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import yaml
from aiohttp import test_utils, web
from paceline.router.audit.reading import read_responses
from paceline.router.metrics import RouterMetrics
from paceline.speculation.guardrails.guardrails import Guardrails
from paceline.speculation.guardrails.readings import Reading
from paceline.speculation.guardrails.rules import RuleBook
from paceline.speculation.steering import Restriction, Scope
from paceline.telemetry import names
from paceline.telemetry.registry import MetricRegistry
from paceline_client import Generation, Speculation

from tests.acceptance.drift_traffic import Fleet, shipped_drift_rule
from tests.deploy.helm import DEPLOY
from tests.support.waiting import FOREVER_S, until
from tests.unit.cli.provenance.kit import ObservedRouter, run, watched
from tests.unit.router.router_workers import DraftScript, ScriptedDraft, plain

SCOPE = Scope("small", "big", "acme", "code")
DRIFT = "{version: 1, rules: [{name: it, signal: drift, limit: 0.1, window: 200, action: off}]}"
CANARY = "{version: 1, canaries: [{candidate: new, incumbent: small, share: 0.5, max_sessions: 150}]}"


class Traffic:
    """Feeds the guardrails one session after another, with a round every 10 ms."""

    def __init__(self, rules: str, seed: int = 0) -> None:
        self.guardrails, self.now = Guardrails(f"replica-{seed}"), 0.0
        self._rng, self._names = random.Random(seed), map(str, itertools.count(seed * 10**6))
        self.load(rules)

    def load(self, rules: str) -> None:
        self.guardrails.load(RuleBook.model_validate(yaml.safe_load(rules)))

    def merge(self, other: Traffic) -> str:
        """Merge another replica's state and return the events adopted from it."""
        self.now = max(self.now, other.now)
        entries = other.guardrails.export(other.now).items()
        return " ".join(found.event for entry in entries for found in self.guardrails.merge(*entry, self.now))

    def run(
        self,
        sessions: int,
        acceptance: float,
        *,
        rounds: int = 40,
        new: float = 0,
        failed: bool = False,
        canary_fails: bool = False,
        **overrides: Any,
    ) -> str:
        """Run sessions and return the guardrail events. ``acceptance`` is the incumbent's rate, and ``new`` the
        canary's.
        """
        decisions = []
        for name in itertools.islice(self._names, sessions):
            canary = "small" in self.guardrails.steering.deprioritised(name)
            scope = replace(SCOPE, drafter="new") if canary else SCOPE
            for _ in range(rounds):
                self.now += 0.01
                accepted = self._rng.random() < (new if canary else acceptance)
                reading = Reading(name, scope, "dspark", scope.drafter, 1, 1, accepted, 1 + accepted, acceptance, 0.01)
                decisions += self.guardrails.add(
                    replace(reading, **overrides) if canary or not new else reading, self.now
                )
            decisions += self.guardrails.add(Reading(name, scope, failed=failed or (canary and canary_fails)), self.now)
        return " ".join(decision.event for decision in decisions)


def test_a_drifting_drafter_is_disabled_until_a_probe_succeeds() -> None:
    traffic = Traffic(DRIFT)
    assert (traffic.run(20, 0.6), traffic.run(6, 0.01)) == ("", "fired")
    assert traffic.guardrails.steering.restrictions == (Restriction(Scope("small", "big"), 0, includes_lookups=True),)
    traffic.now += 60
    assert traffic.run(4, 0.01) == "probing confirmed"
    traffic.load(DRIFT.replace("1,", "2,", 1))
    assert traffic.guardrails.drifted(SCOPE, "small")
    traffic.now += 60
    assert (traffic.run(2, 0.6), len(traffic.guardrails.steering.restrictions)) == ("probing recovered", 0)


def test_harder_text_and_one_outlier_session_are_not_drift() -> None:
    traffic = Traffic(DRIFT)
    assert traffic.run(20, 0.6) + traffic.run(1, 0.0, rounds=2000) + traffic.run(200, 0.4) == ""


@pytest.mark.parametrize("replicas", [1, 5])
def test_the_shipped_rule_catches_halved_acceptance_in_mixed_traffic(replicas: int) -> None:
    fleet = Fleet(shipped_drift_rule(), seed=0, replicas=replicas)
    fleet.run(300)
    assert fleet.num_alarms == 0
    fleet.run(150, factor=0.5, until_alarm=True)
    assert fleet.num_alarms > 0


@pytest.mark.parametrize(
    ("rule", "degradation"),
    [
        ("signal: acceptance, limit: 0.3", {"accepted": 0}),
        ("signal: calibration, limit: 0.2", {"confidence": 0.99}),
        ("signal: latency, limit: 20", {"seconds": 0.1}),
        ("signal: error_rate, limit: 0.1, window: 10", {"failed": True}),
        ("signal: spending, limit: 5000", {"drafted": 8}),
    ],
)
def test_each_signal_fires_and_recovers(rule: str, degradation: dict[str, Any]) -> None:
    traffic = Traffic(f"{{version: 1, rules: [{{name: it, {rule}}}]}}")
    assert (traffic.run(30, 0.6), traffic.run(30, 0.6, **degradation)) == ("", "fired")
    traffic.now += 3700
    assert traffic.run(30, 0.6) == "probing recovered"


@pytest.mark.parametrize(
    ("fields", "fires", "acts"),
    [
        ("drafter: dspark, tenant: acme, domain: code", True, True),
        ("drafter: small", True, True),
        ("dry_run: true", True, False),
        *((f"{name}: other", False, False) for name in ("drafter", "tenant", "domain")),
    ],
)
def test_a_rule_applies_only_within_its_scope(fields: str, fires: bool, acts: bool) -> None:
    traffic = Traffic(f"{{version: 1, rules: [{{name: it, signal: acceptance, limit: 0.3, action: off, {fields}}}]}}")
    assert (bool(traffic.run(20, 0.0)), bool(traffic.guardrails.steering.strictest(SCOPE))) == (fires, acts)
    assert bool(traffic.guardrails.steering.strictest(replace(SCOPE, tenant="next"))) == (acts and "acme" not in fields)


@pytest.mark.parametrize(
    ("new", "seconds", "event"), [(0.7, 0.01, "promoted"), (0.3, 0.01, "rolled_back"), (0.7, 0.02, "rolled_back")]
)
def test_a_canary_must_be_better_and_no_slower(new: float, seconds: float, event: str) -> None:
    traffic = Traffic(CANARY)
    assert traffic.run(80, 0.5, new=new, seconds=seconds) == event
    assert traffic.guardrails.steering.splits[0].share == (event == "promoted")


def test_an_equal_canary_is_rarely_promoted_despite_continuous_testing() -> None:
    events = [Traffic(CANARY, seed).run(340, 0.5, new=0.5, rounds=4) for seed in range(60)]
    assert events.count("rolled_back") >= 57


def test_a_rule_rolls_a_canary_back_before_its_trial_could() -> None:
    traffic = Traffic(
        CANARY[:-1] + ", rules: [{name: it, signal: acceptance, limit: 0.1, window: 40, action: roll_back}]}"
    )
    assert traffic.run(10, 0.5, new=0.001) == "fired rolled_back"


ROLL_BACK_ON = {
    "error_rate": CANARY[:-1]
    + ", rules: [{name: it, signal: error_rate, limit: 0.05, window: 40, action: roll_back}]}",
    "latency": CANARY[:-1] + ", rules: [{name: it, signal: latency, limit: 20, action: roll_back}]}",
}


@pytest.mark.parametrize(("signal", "trouble"), [("error_rate", {"failed": True}), ("latency", {"seconds": 0.1})])
@pytest.mark.parametrize(("new", "sessions", "share"), [(0.5, 30, 0.5), (0.7, 80, 1.0)])
def test_verifier_trouble_rolls_back_neither_a_running_nor_a_promoted_canary(
    signal: str, trouble: dict[str, Any], new: float, sessions: int, share: float
) -> None:
    traffic = Traffic(ROLL_BACK_ON[signal])
    traffic.run(sessions, 0.5, new=new)
    assert traffic.run(40 if signal == "error_rate" else 13, 0.0, **trouble) == "fired"
    assert traffic.guardrails.steering.splits[0].share == share


def test_a_canary_whose_sessions_alone_fail_is_rolled_back() -> None:
    assert Traffic(ROLL_BACK_ON["error_rate"]).run(40, 0.5, new=0.5, canary_fails=True) == "fired rolled_back"


@pytest.mark.parametrize("signal", ["acceptance, limit: 0.3", "latency, limit: 1"])
def test_a_rule_under_auto_restricts_only_the_lookup_that_it_names(signal: str) -> None:
    traffic = Traffic(f"{{version: 1, rules: [{{name: it, signal: {signal}, drafter: ngram, action: off}}]}}")
    assert traffic.run(20, 0.0, drafter="ngram", proposer="ngram", selected="auto") == "fired"
    assert traffic.guardrails.steering.limits(SCOPE, with_lookups=True).by_proposer == (("ngram", 0),)


# Shared state ---------------------------------------------------------------------------------------------------------


def test_a_replica_without_traffic_adopts_a_rule_and_its_baseline() -> None:
    first, second = Traffic(DRIFT), Traffic(DRIFT, seed=1)
    first.run(20, 0.6)
    first.run(6, 0.01)
    assert (second.merge(first), second.merge(first)) == ("fired", "")
    assert second.guardrails.steering == first.guardrails.steering
    second.now += 60
    assert second.run(4, 0.01) == "probing confirmed"  # without the baseline it would learn 1 % as normal
    first.now = second.now + 1
    assert first.run(1, 0.01, rounds=1) == "probing"  # it has not heard of the other's probe
    assert (second.merge(first), first.merge(second)) == ("", "fired")
    first.now += 60
    assert (first.run(3, 0.6), second.merge(first)) == ("probing recovered", "recovered")
    first.merge(second)
    assert first.guardrails.export(first.now) == second.guardrails.export(first.now)


def test_spending_counts_every_replica_once() -> None:
    rules = "{version: 1, rules: [{name: it, signal: spending, limit: 1000}]}"
    first, second = Traffic(rules), Traffic(rules, seed=1)
    assert first.run(10, 0.5) + second.merge(first) + second.merge(first) + second.run(2, 0.5) == ""
    assert second.run(1, 0.5) == "fired"


def test_a_canary_is_decided_on_the_sessions_of_all_replicas() -> None:
    first, second = Traffic(CANARY), Traffic(CANARY, seed=1)
    assert first.run(35, 0.3, new=0.7) + second.run(35, 0.3, new=0.7) + first.merge(second) == ""
    assert (first.run(1, 0.3, new=0.7), second.merge(first)) == ("promoted", "promoted")
    assert second.guardrails.steering.splits[0].share == 1


def test_a_rollback_wins_over_a_promotion_made_during_a_partition() -> None:
    first, second = Traffic(CANARY), Traffic(CANARY, seed=1)
    assert (first.run(80, 0.3, new=0.7), second.run(80, 0.7, new=0.3)) == ("promoted", "rolled_back")
    assert (second.merge(first), first.merge(second)) == ("", "rolled_back")


# The rules file -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "is empty; give it a version"),
        (DRIFT.replace("version: 1", "version: "), "none@"),
        ("rules: [", "is not valid YAML"),
        (DRIFT.replace("version: 1, ", ""), "a `version`"),
        (DRIFT.replace("window", "windw"), "did you mean rules.0.window?"),
        (DRIFT.replace("limit: 0.1,", ""), "rules.0.limit: expected a value"),
        (DRIFT.replace("0.1", "10"), "a limit below 1"),
        (DRIFT.replace("off", "cap_k"), "`k` with the action cap_k"),
        ((DEPLOY / "guardrails.yaml").read_text(), "2026-12-25@"),
    ],
    ids=lambda value: value[:12],
)
async def test_the_check_command_validates_a_rules_file(tmp_path: Path, text: str, message: str) -> None:
    (tmp_path / "rules").write_text(text)
    assert message in (await run(f"guardrails check {tmp_path}/rules")).output


# In a router ----------------------------------------------------------------------------------------------------------


@pytest.fixture(autouse=True)
def state_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PACELINE_HOME", str(tmp_path / "home"))


async def generate(env: ObservedRouter, tokens: int = 60) -> Generation:
    response = await env.client.generate("abc", max_tokens=tokens, seed=1, speculation=Speculation("fixed", 4))
    assert response.token_ids == plain(b"abc", tokens, 1)
    return response


@pytest.mark.parametrize(
    ("action", "last"),
    [
        ({"action": "off"}, ("", 0)),
        ({"action": "cap_k", "k": 1}, ("ngram", 1)),
        ({"action": "other_drafter", "instead": "other"}, ("other", 4)),
    ],
)
async def test_an_action_applies_mid_request_and_a_new_file_lifts_it(
    tmp_path: Path, action: dict[str, object], last: tuple[str, int]
) -> None:
    rule = {"name": "floor", "signal": "acceptance", "limit": 0.1, "window": 10, "reprobe_s": FOREVER_S} | action
    (path := tmp_path / "rules").write_text(json.dumps({"version": "a", "rules": [rule]}))
    drafts = [ScriptedDraft(DraftScript(wrong_every=1)), ScriptedDraft(DraftScript(drafters=("other",), model_id="b"))]
    async with watched(tmp_path, drafts, guardrails_file=str(path), default_drafter="ngram") as env:
        async with env.client.stream("abc", max_tokens=80, seed=1, speculation=Speculation("fixed", 4)) as stream:
            rounds = [(chunk.drafter, chunk.drafted) async for chunk in stream]
            assert (await stream.result()).token_ids == plain(b"abc", 80, 1)
        assert 10 <= rounds.count(("ngram", 4)) <= 11
        assert rounds[-3] == last
        path.write_text("version: b")
        await until(lambda: ("guardrails", "loaded", 2) in env.router.snapshot().oversight.rulings)
        assert (await generate(env)).speculation.per_round_verified.count(4) > 20


@pytest.mark.parametrize(
    ("action", "last"),
    [
        ({"action": "off"}, ("", 0)),
        ({"action": "cap_k", "k": 1}, ("auto", 1)),
        ({"action": "other_drafter", "instead": "other"}, ("other", 4)),
    ],
)
async def test_an_action_on_a_lookup_applies_under_auto_even_if_the_worker_ignores_it(
    tmp_path: Path, action: dict[str, object], last: tuple[str, int]
) -> None:
    limits = set()

    class LookupWins(ScriptedDraft):
        def propose(self, task: Any) -> Any:
            limits.update(task.proposer_limits)
            result = super().propose(task)
            return replace(result, outcome=replace(result.outcome, proposer_model_id="ngram"))

    rule = {"name": "floor", "signal": "acceptance", "limit": 0.1, "window": 10, "reprobe_s": FOREVER_S} | action
    (path := tmp_path / "rules").write_text(json.dumps({"version": "a", "rules": [rule | {"drafter": "ngram"}]}))
    drafts = [
        LookupWins(DraftScript(wrong_every=1, drafters=("auto",))),
        ScriptedDraft(DraftScript(drafters=("other",))),
    ]
    async with (
        watched(tmp_path, drafts, guardrails_file=str(path), default_drafter="auto") as env,
        env.client.stream("abc", max_tokens=80, seed=1, speculation=Speculation("fixed", 4)) as stream,
    ):
        drafter, drafted = [(chunk.drafter, chunk.drafted) async for chunk in stream][-3]
        assert (await stream.result()).token_ids == plain(b"abc", 80, 1)
    assert (drafter if drafted else "", drafted) == last
    assert limits == (set() if "instead" in action else {("ngram", last[1])})


async def test_a_decision_reaches_webhook_metrics_traces_and_audit_log_and_is_reproducible(tmp_path: Path) -> None:
    alerts = []

    async def hook(request: web.BaseRequest) -> web.Response:
        alerts.append(await request.json())
        return web.Response(status=503 if len(alerts) == 1 else 200)

    async with test_utils.RawTestServer(hook) as server:
        rule = {"name": "floor", "signal": "acceptance", "limit": 0.1, "window": 10, "reprobe_s": FOREVER_S}
        rules = json.dumps({"version": "a", "webhook": str(server.make_url("/")), "rules": [rule]})
        (path := tmp_path / "rules").write_text(rules)
        drafts = [ScriptedDraft(DraftScript(wrong_every=1))]
        async with watched(tmp_path, drafts, {"sample_ratio": 0}, guardrails_file=str(path)) as env:
            path.write_text("rules: [")
            await until(lambda: ("guardrails", "refused", 1) in env.router.snapshot().oversight.rulings)
            await generate(env)
            await generate(env)
            await until(lambda: len(alerts) == 3)
            assert [alert["event"] for alert in alerts] == ["refused", "refused", "fired"]  # the first attempt failed
            (metrics := RouterMetrics(MetricRegistry(), "none")).watch(env.router)
            assert 'decisions_total{event="fired",rule="floor"} 1' in metrics.pages()["/metrics"]()
            assert "\npaceline_guardrails_rules_valid 0" in metrics.pages()["/metrics"]()
    message, label = "floor fired for guess: acceptance is 0, its limit 0.1; alert", alerts[2]["guardrails"]
    assert alerts[2]["text"] == env.collector.named(names.GUARDRAIL)[-1].span.events[0].name == message
    traced = [span.attributes for span in env.collector.named(names.GENERATE)]
    assert [(span[names.DRIFT], span["paceline.version.guardrails"]) for span in traced] == [(True, label)] * 2
    first, _ = read_responses(tmp_path, lambda _: True)
    assert (first.request["guardrails"], first.decisions[0]["event"]) == (label, "fired")
    path.write_text(rules)
    assert message in (await run(f"guardrails test {path} --against {tmp_path}")).stdout


async def test_sessions_stay_with_their_arm_until_a_canary_is_rolled_back(tmp_path: Path) -> None:
    (path := tmp_path / "rules").write_text(CANARY.replace("small", "guess"))
    drafts = [ScriptedDraft(), worse := ScriptedDraft(DraftScript(wrong_every=1, model_id="new"))]
    async with watched(tmp_path, drafts, {"level": "off"}, guardrails_file=str(path)) as env:
        await asyncio.gather(*(generate(env, 30) for _ in range(19)))
        assert 0 < worse.opened < drafts[0].opened + worse.opened == 19
        await asyncio.gather(*(generate(env, 30) for _ in range(60)))
        assert ("canary", "rolled_back", 1) in env.router.snapshot().oversight.rulings
        before = worse.opened
        await asyncio.gather(*(generate(env, 30) for _ in range(10)))
        assert worse.opened == before
