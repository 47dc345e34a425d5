"""The states of versions, their trial, and the operator's commands."""

import pytest
from click.testing import CliRunner
from paceline.cli.main import paceline
from paceline.drafters.versions.folder import LearningFolder
from paceline.drafters.versions.state import LearningState
from paceline.speculation.guardrails.readings import Reading
from paceline.speculation.guardrails.trial import VersionTrial
from paceline.speculation.steering import Scope, VersionOffer

from tests.unit.training.learner.kit import states, version

STATE = LearningState(
    model_id="m",
    tenants=("a", "b"),
    versions=(
        version(1, "superseded"),
        version(2, "rolled_back"),
        version(3, "serving", ("a", "b")),
        version(4, "canary", ("a", "b")),
    ),
)


def test_each_rollback_goes_back_one_version_that_has_served():
    state, pins = STATE, []
    while state.live:
        state = state.rolled_back()
        pins.append((state.pinned, [each.model_id for each in state.live]))
    assert pins == [("learned-3", ["learned-3"]), ("learned-1", ["learned-1"]), ("base", [])]


def test_new_canaries_never_displace_the_serving_version_or_its_predecessor():
    state = STATE
    for number in range(5, 10):
        state = state.with_canary(version(number))
    assert states(state) == {1: "superseded", 3: "serving", 7: "rolled_back", 8: "rolled_back", 9: "canary"}


@pytest.mark.parametrize(
    ("tenants", "expected"), [(("a",), {1: "serving", 2: "rolled_back"}), (("b",), {}), (("*",), states(STATE))]
)
def test_versions_go_with_a_tenant_that_they_learned_from(tenants, expected):
    assert states(STATE.restricted_to(tenants)) == expected


@pytest.mark.parametrize(
    ("shared", "model", "tenant", "expected"),
    [(False, "m", "a", True), (False, "m", "b", False), (True, "m", "c", True), (True, "other", "a", False)],
)
def test_a_version_serves_only_the_tenants_that_it_learned_from_unless_shared(shared, model, tenant, expected):
    assert STATE.changed(share_drafter=shared).offer(version(1)).covers(Scope("", model, tenant)) == expected


@pytest.mark.parametrize(
    ("tokens", "seconds", "is_promoted"), [(4, 1, True), (2, 0.5, True), (4, 2, False), (2, 1, False)]
)
@pytest.mark.parametrize(
    "names",
    [("auto", "lookup", "model"), ("model", "model", "dspark"), ("dspark", "dspark", "model")],
)
def test_speed_decides_a_trial_and_only_sessions_that_could_use_the_version_count(tokens, seconds, is_promoted, names):
    new, old, unrelated = names
    trial = VersionTrial(VersionOffer("new", "m", frozenset("a")), 0.5, "replica")

    def serve(session, model, tenant, drafter, *round_):
        scope = Scope(model, "m", tenant)
        for _ in range(5):
            trial.add(Reading(session, scope, drafter, tokens=round_[0], seconds=round_[1]))
        return trial.add(Reading(session, scope, drafter, failed=False))

    for session in map(str, range(500)):
        serve(f"other tenant {session}", "old", "b", "auto", 1, 9)
        serve(f"other drafter {session}", "other", "a", unrelated, 1, 9)
        serve(f"no drafts {session}", "", "a", "", 1, 9)
        model, *round_ = ("old", 3, 1) if trial.split.deprioritised(session) == "new" else ("new", tokens, seconds)
        if verdict := serve(session, model, "a", new if model == "new" else old, *round_):
            break
    assert (not verdict.bad, trial.totals()[1].speed.mean) == (is_promoted, 3)


def test_the_operator_pins_unpins_and_rolls_back(tmp_path):
    def learn(line):
        return CliRunner().invoke(paceline, f"learn {line} --folder {tmp_path}", catch_exceptions=False)

    assert "--tenant" in learn("").stderr
    assert "no learner has used" in learn("status").stderr
    folder = LearningFolder(tmp_path)
    folder.update(lambda _: STATE.disqualified(STATE.versions[1], "damaged"))
    assert "not running" in learn("status").stdout
    assert "one of base, learned-1, learned-3, learned-4" in learn("pin learned-2").stderr
    assert "learned-1 serving" in learn("pin learned-1").stdout
    assert [learn("rollback").exit_code for _ in range(2)] == [0, 2]
    learn("unpin")
    assert (folder.read().pinned, folder.read().live) == ("", [])
    for content, expected in (("{", "state cannot be read"), ('{"format_version": 2}', "2"), ("[]", "expected")):
        folder.state_file.write_text(content)
        result = learn("unpin")
        assert (result.exit_code, expected in result.stderr, folder.state_file.read_text()) == (2, True, content)
