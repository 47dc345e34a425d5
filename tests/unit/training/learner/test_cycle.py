"""A cycle on a tiny model."""

import re
from types import SimpleNamespace

import pytest
from paceline.cache.targets import TargetCache
from paceline.common.config.learner import LearnerConfig
from paceline.common.types.errors import InvalidRequest
from paceline.drafters.hidden import checkpoint
from paceline.drafters.hidden.loading import read_projector
from paceline.drafters.versions.folder import LearningFolder
from paceline.drafters.versions.state import LearningState
from paceline.engine.loader import resolver
from paceline.training.learner import data, responses
from paceline.training.learner.cycle import baselines_of, judge, run_cycle
from paceline.training.learner.responses import HELD_OUT, TRAINING
from paceline.training.learner.run import CacheSummary, Run
from paceline.training.learner.serving import owning

from tests.acceptance.hostile import tiny_model
from tests.unit.training.learner.kit import prompts, record, version

NEW_TOKEN, SECRET_TOKEN = 30_000, 30_001  # beyond the draft vocabulary


@pytest.mark.parametrize(
    ("taus", "expected"),
    [
        ([(2.1, 1.95), (2, 2)], True),
        ([(2.03, 2), (2, 2)], False),
        ([(3, 1.8), (2, 2)], False),
        ([(2.1, 2), (1.5, 2), (2.1, 2)], False),
        ([(1.2, 0)], True),
        ([(1, 0)], False),
        ([(0, 0), (0, 0)], False),
    ],
)
def test_a_version_must_beat_every_rival_and_keep_earlier_traffic(taus, expected):
    assert judge(taus, min_gain=0.02)[1] == expected


@pytest.mark.parametrize(
    ("history", "command", "expected"),
    [
        (["rolled_back"], lambda state: state, ["learned-1"]),
        (["canary"], LearningState.rolled_back, []),
        (["rolled_back", "canary"], LearningState.rolled_back, []),
        (["serving", "rolled_back"], LearningState.rolled_back, []),
        (["serving", "rolled_back"], lambda state: state.pinned_to("base"), []),
        (["serving", "canary"], LearningState.rolled_back, ["learned-1"]),
    ],
)
def test_a_first_drafter_continues_after_a_lost_trial_but_not_after_a_rejection(history, command, expected):
    state = command(LearningState(versions=[version(number, each) for number, each in enumerate(history, 1)]))
    training = SimpleNamespace(base=None, fits=lambda _: True)
    assert [path.name for path in baselines_of(LearningFolder("learn"), state, training)] == expected


def test_the_disk_limit_does_not_crowd_out_the_held_out_responses(tmp_path):
    record(tmp_path, "a", *((prompt, (2,) * 8) for prompt in [*prompts(HELD_OUT, 4), *prompts(TRAINING, 20)]))
    state = LearningState(tenants=["a"])
    selected = responses.select(tmp_path, state, vocab_size=1000, max_tokens=100)
    assert (len(selected[HELD_OUT]), len(selected[TRAINING])) == (4, 6)
    with pytest.raises(responses.TooFewResponses, match="3 of 4 held-out"):
        responses.select(tmp_path, state, vocab_size=1000, max_tokens=49)


@pytest.mark.model
def test_a_target_with_scaled_rope_gets_a_drafter_with_plain_rope(tmp_path):
    rope = {"rope_type": "linear", "factor": 2.0, "rope_theta": 5e5}
    assert checkpoint.read_config(tiny_model.create(tmp_path, rope_parameters=rope)[1]).rope_theta == 5e5


@pytest.mark.model
def test_a_cycle_keeps_the_projection_and_the_disk_limit_and_learns_only_consented_tokens(tmp_path):
    model, base = tiny_model.create(tmp_path)
    tensors = checkpoint.read_tensors(base)
    tensors["fc.weight"] = tensors["fc.weight"].float() * 1.001  # as after int8: bfloat16 cannot hold it
    checkpoint.write(base, checkpoint.read_config_json(base), tensors)
    folder = LearningFolder(tmp_path / "learn")
    config = LearnerConfig(
        folder=str(folder.root),
        tenants=["a"],
        checkpoint=str(base),
        engine={"model": str(model)},
        max_bytes=1 << 26,
        epochs=0.1,
    )
    with owning(config) as state:
        old, run = Run(folder, 0), Run(folder, 1)
        old.cache.mkdir()
        (old.cache / CacheSummary.file_name).write_text(
            CacheSummary(tenants=["a"], num_tokens=10**6, num_trained_tokens=1).model_dump_json()
        )
        record(run.path, "a", *(((index // 2, 5), (NEW_TOKEN,) * 40 + (index,)) for index in range(400)))
        record(run.path, "b", ((1, 2), (SECRET_TOKEN,) * 40))
        (run.path / "9-damaged-1-a.jsonl").write_text("?\n")
        with pytest.raises(InvalidRequest, match="max_bytes"):
            run_cycle(config.model_copy(update={"max_bytes": 1 << 24}), run, state)
        assert re.fullmatch(r"held-out τ \S+ vs \S+", run_cycle(config, run, state).message)
        second = Run(folder, 2)
        record(second.path, "a", *((prompt, (7,) * 9) for prompt in [*prompts(HELD_OUT, 4), *prompts(TRAINING, 1)]))
        assert run_cycle(config, second, state).message.endswith("on earlier requests")
    assert read_projector(run.drafter).fingerprint == read_projector(base).fingerprint
    vocabulary = checkpoint.load(run.drafter, resolver.resolve(str(model))).vocabulary.target_ids.tolist()
    assert {NEW_TOKEN, SECRET_TOKEN, *range(4096)} - set(vocabulary) == {SECRET_TOKEN}
    training, held_out, general = (
        {int(sample.input_ids[0]) for sample in TargetCache.open(run.cache / split)}
        for split in (TRAINING, HELD_OUT, data.GENERAL)
    )
    assert general
    assert training.isdisjoint(held_out)
    assert (0 in training | held_out, 199 in training | held_out, old.cache.exists()) == (False, True, False)
    assert sum(path.stat().st_size for path in folder.root.rglob("*")) < config.max_bytes
