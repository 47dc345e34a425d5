"""Guardrails notice a drafter that has stopped paying, and names that match nothing."""

import json

import pytest
from paceline.router.guardrail_monitor import NAME_CHECK_REQUESTS
from paceline.speculation.steering import Scope
from paceline_client import Speculation

from tests.support.waiting import until
from tests.unit.cli.provenance.kit import run, watched
from tests.unit.cli.provenance.test_guardrails import SCOPE, Traffic, state_home  # noqa: F401  # a fixture
from tests.unit.router.router_workers import DraftScript, ScriptedDraft

PLAIN_ROUND = {"drafter": "auto", "proposer": "", "drafted": 0, "verified": 0, "accepted": 0, "tokens": 1}
LOOKUP_ROUND = {"drafter": "ngram", "proposer": "ngram", "accepted": 1, "tokens": 2}


def rules(**fields):
    rule = {"name": "it", "signal": "tokens_per_round", "limit": 1.2, "window": 20} | fields
    return json.dumps({"version": "1", "rules": [rule]})


@pytest.mark.parametrize("drafter", ["*", "auto", "dspark", "small"])
def test_rounds_without_drafts_count(drafter):
    traffic = Traffic(rules(drafter=drafter))
    assert traffic.run(510, 0.6, selected="auto") == ""
    assert traffic.run(40, 0.0, selected="auto", **PLAIN_ROUND) == "fired"


def test_rounds_that_could_not_gain_and_very_short_answers_do_not_count():
    traffic = Traffic(rules())
    assert traffic.run(60, 0.0, should_gain=False, **PLAIN_ROUND) + traffic.run(60, 0.0, rounds=5, **PLAIN_ROUND) == ""


def test_a_few_repeated_answers_hide_no_loss():
    traffic = Traffic(rules())
    assert traffic.run(4, 1.0, tokens=30) + traffic.run(16, 0.0) == "fired"


def test_a_model_is_not_blamed_for_rounds_that_a_lookup_won():
    assert Traffic(rules(drafter="model")).run(60, 1.0, selected="auto", **LOOKUP_ROUND) == ""


def test_a_head_is_watched_without_a_draft_worker():
    traffic = Traffic(rules(drafter="head", action="off"))
    assert traffic.run(20, 0.0, head="eagle", **PLAIN_ROUND) == "fired"
    assert [restriction.scope.drafter for restriction in traffic.guardrails.steering.restrictions] == ["eagle"]


@pytest.mark.parametrize("drafter", ["*", "auto"])
def test_a_rule_on_drafts_judges_lookups_only_by_name_and_turns_them_off_with_the_model(drafter):
    traffic = Traffic(rules(signal="acceptance", limit=0.15, drafter=drafter, action="off"))
    assert traffic.run(20, 0.0, drafter="ngram", proposer="ngram", selected="auto") == ""
    assert traffic.run(20, 0.0, selected="auto") == "fired"
    steering, lookups_only = traffic.guardrails.steering, Scope("ngram", "big")
    assert steering.limits(SCOPE, with_lookups=True, with_prediction=True).max_k == 0
    assert steering.limits(lookups_only, with_lookups=True, head="small").max_k == 0
    assert steering.limits(lookups_only, with_lookups=True).max_k > 0


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"drafter": "modle"}, "write 'model'"),
        ({"drafter": "Ngram"}, "write 'ngram'"),
        ({"drafter": "EAGLE3"}, "write 'eagle3'"),
        ({"action": "other_drafter", "instead": "continuations"}, "write 'continuation'"),
        ({"tenant": "two words"}, "no tenant can have this name"),
        ({"limit": 0.8}, "a limit above 1"),
        ({"drafter": "dspark2"}, ""),
        ({"drafter": "Qwen/Qwen3-0.6B"}, ""),
    ],
)
async def test_a_rule_that_can_never_match_is_refused(tmp_path, fields, message):
    (tmp_path / "rules").write_text(rules(**fields))
    result = await run(f"guardrails check {tmp_path}/rules")
    assert (result.exit_code, message in result.output) == (2 if message else 0, True), result.output


async def test_a_router_fires_on_its_own_traffic_and_reports_names_that_it_does_not_know(tmp_path):
    book = json.loads(rules(window=10))
    book["rules"] += [book["rules"][0] | {"name": key, key: "unknown-7"} for key in ("drafter", "tenant")]
    (path := tmp_path / "rules").write_text(json.dumps(book))
    async with watched(tmp_path, [ScriptedDraft(DraftScript(wrong_every=1))], guardrails_file=str(path)) as env:

        def events():
            return {(rule, event) for rule, event, _ in env.router.snapshot().oversight.rulings} - {
                ("guardrails", "loaded")
            }

        for options in ({"speculation": Speculation("off")}, {"baggage": {"paceline.purpose": "eval"}}):
            for _ in range(NAME_CHECK_REQUESTS // 2):
                await env.client.generate("abc", max_tokens=12, seed=1, **options)
        await until(events)
        assert events() == {("drafter", "unmatched"), ("tenant", "unmatched")}
        for _ in range(10):
            await env.client.generate("abc", max_tokens=12, seed=1)
        await until(lambda: ("it", "fired") in events())
    result = await run(f"guardrails test {path} --against {tmp_path}")
    assert "rules fired: 1" in result.stdout
    assert [name for name in ("it", "drafter", "tenant") if f" {name} matched none" in result.stderr] == [
        "drafter",
        "tenant",
    ]
