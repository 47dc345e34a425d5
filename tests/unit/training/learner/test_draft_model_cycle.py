"""Cycles that fine-tune a tiny draft model, and when a local cluster runs them."""

import pytest
from paceline.common.config.learner import LearnerConfig
from paceline.drafters.versions.folder import LearningFolder
from paceline.engine.loader.checkpoint.adapter import read_adapter
from paceline.local.learning import learning_defaults
from paceline.local.spec import ClusterSpec, Configurations
from paceline.training.learner.cycle import run_cycle
from paceline.training.learner.responses import HELD_OUT, TRAINING
from paceline.training.learner.run import CacheSummary, Origin, Run
from paceline.training.learner.serving import owning

from tests.unit.training.learner.draft_models import publish, save_model, save_random_adapter
from tests.unit.training.learner.kit import prompts, record

ANSWER, OTHER_ANSWER, SECRET = (50, 51) * 5, (60, 61) * 5, (70,) * 10


class Cycles:
    def __init__(self, root, tokenizer="gpt2"):
        self.folder = LearningFolder(root / "learn")
        self.config = LearnerConfig(
            folder=str(self.folder.root),
            tenants=["a", "b"],
            draft_model=save_model(root / "draft", tokenizer),
            engine={"model": save_model(root / "target")},
            epochs=4,  # a random model has everything to learn
        )
        (root / "target/model.safetensors").write_text("never read")
        with owning(self.config):
            pass

    def run(self, number, tenant, answer, **changes):
        run = Run(self.folder, number)
        record(run.path, tenant, *((prompt, answer) for prompt in [*prompts(HELD_OUT, 4), *prompts(TRAINING, 20)]))
        return run, run_cycle(self.config.model_copy(update=changes), run, self.folder.read().changed(cycle=number))


@pytest.mark.parametrize("tokenizer", ["gpt2", "metaspace"])
def test_a_draft_model_learns_from_consented_text_without_the_targets_weights(tmp_path, tokenizer):
    cycles = Cycles(tmp_path, tokenizer)
    record(Run(cycles.folder, 1).path, "outsider", ((1, 2), SECRET))
    run, result = cycles.run(1, "a", ANSWER)
    assert (result.message, result.version.tenants) == ("held-out τ 5.00 vs 1.00", ("a",))
    assert read_adapter(run.drafter).num_tokens == 200
    assert not any("70,70" in path.read_text() for path in run.cache.iterdir())


def test_a_version_counts_only_the_responses_that_training_reached(tmp_path):
    run, _ = Cycles(tmp_path).run(1, "a", ANSWER, epochs=0.25)
    assert read_adapter(run.drafter).num_tokens == 5 * len(ANSWER)


def test_the_next_cycle_continues_from_the_version_and_is_checked_on_earlier_traffic(tmp_path):
    cycles = Cycles(tmp_path)
    first, _ = cycles.run(1, "a", ANSWER)
    first.drafter.rename(cycles.folder.versions / "learned-1")
    publish(cycles.folder, serving=1)
    _, result = cycles.run(2, "b", OTHER_ANSWER, epochs=0.01)
    assert (result.message, result.version) == ("held-out τ 1.00 vs 1.00, and 5.00 vs 5.00 on earlier requests", None)


def test_an_adapter_that_serves_is_the_start_and_the_one_to_beat(tmp_path):
    first, _ = Cycles(tmp_path / "first").run(1, "a", ANSWER)
    _, result = Cycles(tmp_path).run(1, "a", ANSWER, draft_model=str(first.drafter), epochs=0.01)
    assert (result.message, result.version) == ("held-out τ 5.00 vs 5.00", None)


def test_what_was_learned_for_other_drafters_is_neither_continued_nor_credited(tmp_path):
    cycles = Cycles(tmp_path)
    save_random_adapter(save_model(tmp_path / "other", initializer_range=0.1), cycles.folder.versions / "learned-2")
    publish(cycles.folder, serving=1, canary=2)
    for hidden in (Run(cycles.folder, 1), Run(cycles.folder, 3)):  # a finished cycle and an interrupted one
        hidden.cache.mkdir()
        CacheSummary(tenants=["a"], num_tokens=1, num_trained_tokens=1).write(hidden.cache)
    run, result = cycles.run(3, "b", ANSWER)
    assert (Origin.read(run.path).parent, result.version.tenants) == ("", ("b",))


def defaults_of(root, *settings, **fields):
    spec = ClusterSpec(**{"model": "a/large", **fields}, learn=True, settings=(f"learner.folder={root}", *settings))
    defaults = learning_defaults(Configurations(spec))
    return defaults["learner"]["draft_model"], defaults["verifier"]["initial_projector"]


@pytest.mark.parametrize(
    ("settings", "fields", "expected"),
    [
        ((), {"draft_model": "a/small"}, ("a/small", False)),
        ((), {"draft_model": "a/small", "model": "demo"}, ("a/small", False)),
        ((), {"draft_model": "a/small", "engine": "vllm", "engine_args": ("--spec-method=mtp",)}, ("a/small", False)),
        (("draft.auto_model=dspark",), {"draft_model": "a/small", "model": "demo"}, ("", False)),
        (('learner.draft_model=""',), {"draft_model": "a/small"}, ("", True)),
        ((), {"draft_model": "self"}, ("", True)),
        ((), {"draft_model": "none"}, ("", True)),
    ],
)
def test_a_local_cluster_trains_what_it_drafts_with(tmp_path, settings, fields, expected):
    assert defaults_of(tmp_path, *settings, **fields) == expected


def test_a_hidden_state_version_that_has_beaten_the_draft_model_serves_on(tmp_path):
    publish(LearningFolder(tmp_path), serving=1)
    assert defaults_of(tmp_path, draft_model="a/small") == ("", True)
