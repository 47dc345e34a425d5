"""What a router records for the learner."""

import subprocess
import sys

import pytest
from paceline.common.files import completions
from paceline.common.types.capabilities import Capabilities
from paceline.common.types.params import SpeculationMode, SpeculationParams
from paceline.common.types.requests import REPLAY_OF, Resume
from paceline.drafters.versions.folder import LearningFolder
from paceline.drafters.versions.state import LearningState
from paceline.drafters.versions.traffic import list_traffic, prune_traffic, shortened

from tests.unit.router.router_kit import PROMPT, ask, cluster, collect, tokens_of
from tests.unit.router.router_workers import ScriptedDraft, ScriptedVerifier
from tests.unit.training.learner.kit import record


def learning(root, model_id="scripted", **settings):
    state = LearningState(model_id=model_id, tenants=("a", "hashed"), max_traffic_bytes=1 << 20)
    LearningFolder(root).update(lambda _: state)
    verifier = ScriptedVerifier()
    verifier.script.capabilities = Capabilities()
    return cluster([verifier], [ScriptedDraft()], learn_folder=str(root), **settings)


def recorded(root):
    return [
        (file.tenant, each.prompt, each.tokens)
        for file in list_traffic(root / "traffic")
        for each in completions.load(file.path).completions
    ]


@pytest.mark.parametrize("model_id", ["scripted", "another model"])
async def test_only_the_own_unsalted_requests_of_tenants_that_opted_in_are_recorded(tmp_path, model_id):
    async with learning(tmp_path, model_id, tenant_content={"hashed": "hashes"}) as router:
        for fields in ({"tenant": "b"}, {"tenant": "hashed"}, {"baggage": {REPLAY_OF: "r"}}, {"cache_salt": "s"}):
            await collect(router, ask(30, **{"tenant": "a"} | fields))
        started, *events = await collect(router, ask(20, tenant="a"))
        output = tokens_of(events)
        resume = Resume(PROMPT, output[:5], 1, started.numerics_class, 9, started.session_id)
        await collect(router, ask(20, tenant="a", tokens=None, resume=resume))
        assert router.stats()["guardrails"] is None
    assert recorded(tmp_path) == ([("a", PROMPT, output)] * 2 if model_id == "scripted" else [])


async def test_an_unwritable_folder_fails_no_request(tmp_path, caplog):
    (tmp_path / "traffic").touch()
    async with learning(tmp_path) as router:
        assert len(tokens_of(await collect(router, ask(20, tenant="a")))) == 20
    assert "learning: cannot use" in caplog.text


async def test_a_fired_rule_on_the_drafter_alerts_the_learner(tmp_path):
    rules = tmp_path / "rules.yaml"
    rules.write_text("version: v1\nrules: [{name: low, signal: acceptance, limit: 0.99, window: 10}]")
    async with learning(
        tmp_path, guardrails_file=str(rules), guardrails_state_folder=str(tmp_path / "state")
    ) as router:
        await collect(router, ask(200, speculation=SpeculationParams(SpeculationMode.FIXED, 3)))
    assert LearningFolder(tmp_path).drift_alert.exists()


def test_recording_does_not_need_numpy_which_the_router_extra_lacks():
    script = "import sys, paceline.router.learning; print('numpy' in sys.modules)"
    assert subprocess.check_output([sys.executable, "-c", script], text=True) == "False\n"


def test_recordings_are_bounded(tmp_path):
    assert shortened(tuple(range(5000))) == (*range(64), *range(4040, 5000))
    for tenant in "abc":
        record(tmp_path, tenant, ((1,), (2,)))
    prune_traffic(tmp_path, 2 * next(list_traffic(tmp_path)).path.stat().st_size)
    assert [file.tenant for file in list_traffic(tmp_path)] == ["c", "b"]
