"""The loop over a real folder. The tests play the cycle's process and the routers."""

from dataclasses import dataclass

import pytest
from paceline.common.config.learner import LearnerConfig
from paceline.common.types.errors import InvalidRequest, Unavailable
from paceline.drafters.versions.folder import LearningFolder, checksum
from paceline.speculation.guardrails.state import Outcome, TrialState
from paceline.training.learner.loop import NO_TENANTS, Learner
from paceline.training.learner.responses import HELD_OUT, TRAINING
from paceline.training.learner.run import CacheSummary, CycleResult, Origin, Run
from paceline.training.learner.serving import owning

from tests.unit.training.learner.kit import prompts, record, states, version


@dataclass
class Process:
    exit_code: int | None = None

    def poll(self):
        return self.exit_code

    wait = poll

    def kill(self):
        self.exit_code = -9


class Loop:
    def __init__(self, root, tenants=("a", "b"), **settings):
        self.config = LearnerConfig(folder=str(root), tenants=tenants, min_new_tokens=40, **settings)
        self.folder, self.cycles = LearningFolder(root), []
        with owning(self.config):
            self.learner = Learner(self.config, lambda: self.cycles.append(Process()) or self.cycles[-1])

    def tick(self, now=0, tokens=0):
        if tokens:
            held_out = [(prompt, (2,)) for prompt in prompts(HELD_OUT, min(4, tokens - 1))]
            record(self.folder.traffic, "a", *held_out, (prompts(TRAINING, 1)[0], (2,) * (tokens - len(held_out))))
        self.learner.tick(now)
        return self.folder.read()

    def train(self, tenants=("a",), *, gains=True, now=0):
        """Start a cycle, and leave what its process would."""
        cycle = self.tick(now, tokens=40).cycle
        run = Run(self.folder, cycle)
        assert run.path.exists()
        run.drafter.mkdir(parents=True)
        run.cache.mkdir()
        (run.drafter / "model.safetensors").write_text(f"weights {cycle}")
        trained = version(cycle, tenants=tenants, checksum=checksum(run.drafter)) if gains else None
        for folder, content in (
            (run.cache, CacheSummary(tenants=tenants, num_tokens=1, num_trained_tokens=1)),
            (run.path, CycleResult(message="held-out τ 2.01 vs 2.00", version=trained, duration_s=100)),
        ):
            (folder / content.file_name).write_text(content.model_dump_json())
        return run

    def decide(self, *events):
        candidate = self.tick().newest("canary").model_id
        for replica, event in enumerate(events):
            self.folder.write_trial(
                candidate, str(replica), TrialState(outcome=Outcome(event=event, message=""), arms={})
            )


def test_it_says_what_it_lacks(tmp_path):
    assert Loop(tmp_path, tenants=()).tick().message == NO_TENANTS
    loop = Loop(tmp_path)
    assert "send requests for SmolLM2-135M-Instruct" in loop.tick().message
    assert "39 of 40" in loop.tick(tokens=39).message
    assert not loop.cycles
    loop.tick(tokens=1)
    assert len(loop.cycles) == 1


@pytest.mark.parametrize(
    ("events", "is_damaged", "expected"),
    [
        (["promoted"], False, {1: "superseded", 2: "serving"}),
        (["promoted", "rolled_back"], False, {1: "serving", 2: "rolled_back"}),
        (["promoted"], True, {1: "serving", 2: "corrupt"}),
    ],
)
def test_only_an_intact_version_that_no_router_rejects_is_promoted(tmp_path, events, is_damaged, expected):
    loop = Loop(tmp_path)
    for outcomes in (["promoted"], events):
        loop.train()
        loop.decide(*outcomes)
    if is_damaged:
        (loop.folder.versions / "learned-2/model.safetensors").write_text("other weights")
    assert states(loop.tick()) == expected


def test_it_says_why_the_latest_cycle_gave_no_version(tmp_path):
    loop = Loop(tmp_path)
    loop.train(gains=False)
    assert loop.tick().message.endswith("(cycle 1 gave no version: held-out τ 2.01 vs 2.00)")
    loop.train()
    assert "no version" not in loop.tick().message


def test_training_pauses_ever_longer_while_it_does_not_pay_until_a_drift_alert(tmp_path):
    loop, now, pauses = Loop(tmp_path), 0, []
    for _ in range(7):
        loop.train(gains=False, now=now)
        pauses.append(loop.tick(now).paused_until - now)
        now += pauses[-1]
    assert pauses == [0, 300, 1500, 6300, 25_500, 86_400, 86_400]
    assert loop.tick(now - 1, tokens=10).message.startswith("paused")
    loop.folder.drift_alert.touch()
    loop.tick(now - 1)
    assert (len(loop.cycles), loop.folder.drift_alert.exists()) == (8, False)


def test_a_failed_cycle_is_retried_with_its_traffic_and_a_pin_stops_it(tmp_path):
    loop = Loop(tmp_path)
    run = Run(loop.folder, loop.tick(tokens=40).cycle)
    run.training.mkdir()
    run.report("No space left")
    for attempt in range(1, 4):
        loop.cycles[-1].exit_code = 1
        assert loop.tick(100 * attempt).message.endswith("retried: No space left")
        assert (len(loop.cycles), run.training.exists()) == (attempt, attempt < 3)
        loop.tick(100 * attempt + 50)
    loop.folder.update(lambda state: state.pinned_to("base"))
    assert "unpin" in loop.tick(400).message
    assert (loop.cycles[-1].exit_code, len(list(run.path.glob("*.jsonl")))) == (-9, 1)


def test_long_responses_start_a_cycle_only_once_enough_distinct_ones_are_held_out(tmp_path):
    loop, output = Loop(tmp_path), (2,) * 1024
    *held_out, last = prompts(HELD_OUT, 4)
    for _ in range(2):
        record(loop.folder.traffic, "a", *((prompt, output) for prompt in [*prompts(TRAINING, 17), *held_out]))
        assert loop.tick().message == "waiting for more distinct prompts: 3 of 4 held-out responses"
    assert not loop.cycles
    record(loop.folder.traffic, "a", (last, output))
    loop.tick()
    assert len(loop.cycles) == 1


def test_a_cycle_that_takes_the_learner_with_it_is_reported_delayed_and_reset(tmp_path):
    loop = Loop(tmp_path)
    run = Run(loop.folder, loop.tick(tokens=40).cycle)
    run.training.mkdir()
    for now, delay in ((100, 2), (200, 4), (300, 8)):
        assert run.training.exists()
        assert "lack of memory" in Loop(tmp_path).tick(now).message
        loop = Loop(tmp_path)
        loop.tick(now + delay - 0.1)
        assert not loop.cycles
        loop.tick(now + delay)
        assert loop.cycles
    assert not run.training.exists()


def test_an_orderly_stop_is_no_failure(tmp_path):
    for _ in range(2):
        loop = Loop(tmp_path)
        loop.tick(tokens=40)
        assert loop.cycles
        loop.learner.stop_cycle()


@pytest.mark.parametrize(("by_operator", "expected"), [(True, {1}), (False, {1, 2})])
def test_a_rejected_versions_child_is_discarded_although_the_learner_missed_the_pin(tmp_path, by_operator, expected):
    loop = Loop(tmp_path)
    loop.train()
    canary = loop.tick().newest("canary")
    Origin(parent=canary.model_id).write(loop.train().path)
    if by_operator:
        loop.folder.update(lambda state: state.rolled_back().changed(pinned=""))
    else:
        loop.folder.update(lambda state: state.marked(canary, "rolled_back", "slower"))
    loop.tick()
    assert set(states(loop.tick())) == expected


def test_nothing_that_was_trained_before_a_pin_is_published_after_it(tmp_path):
    loop = Loop(tmp_path)
    run = loop.train()
    for pinned in ("base", ""):
        loop.folder.update(lambda state, name=pinned: state.changed(pinned=name))
        loop.tick()
    assert (loop.tick().versions, run.training.exists(), run.cache.exists()) == ((), False, True)


def test_a_kill_in_the_middle_of_publishing_loses_no_version(tmp_path):
    run = Loop(tmp_path).train()
    run.drafter.rename(run.folder.versions / "learned-1")
    restarted = Loop(tmp_path)
    restarted.tick()
    assert (states(restarted.tick()), run.path.exists()) == ({1: "canary"}, False)


def test_everything_that_includes_a_withdrawn_tenant_is_deleted(tmp_path):
    loop = Loop(tmp_path)
    for tenants in (("a",), ("a", "b")):
        loop.train(tenants)
        loop.decide("promoted")
    loop.train(("a", "b"))
    record(loop.folder.traffic, "b", ((1,), (2,)))
    assert states(Loop(tmp_path, tenants=("a",)).tick()) == {1: "serving"}
    assert {str(path.relative_to(tmp_path)) for path in tmp_path.glob("*/*")} == {"caches/000001", "versions/learned-1"}


def test_neither_a_mistyped_tenant_nor_a_missing_state_deletes_a_version(tmp_path):
    loop = Loop(tmp_path)
    loop.train()
    loop.tick()
    with pytest.raises(InvalidRequest, match="tenants="):
        Loop(tmp_path, tenants=("aa",))
    moved = loop.folder.state_file.rename(tmp_path / "moved")
    with pytest.raises(FileNotFoundError):
        loop.tick()
    moved.rename(loop.folder.state_file)
    assert states(loop.tick()) == {1: "canary"}
    assert states(Loop(tmp_path, tenants=()).tick()) == {}


def test_it_refuses_folders_that_are_not_its_own(tmp_path):
    loop = Loop(tmp_path / "runs")
    with owning(loop.config), pytest.raises(Unavailable, match="another learner"):
        Loop(tmp_path / "runs")
    for folder, model, message in (
        ("runs", "org/other", "one for org/other"),
        (".", "demo", "new or empty"),
        ("runs/state.json/below", "demo", r"user \d+ can write"),
        ("new", "fake:", "with weights"),
    ):
        with pytest.raises(InvalidRequest, match=message):
            Loop(tmp_path / folder, engine={"model": model})


def test_it_keeps_what_the_user_put_in_its_folder(tmp_path):
    loop = Loop(tmp_path)
    mine = [tmp_path / name for name in ("versions/learned-1-backup", "runs/notes", "caches/old", "trials/a")]
    for folder in mine:
        folder.mkdir()
    loop.tick()
    assert all(folder.exists() for folder in mine)
