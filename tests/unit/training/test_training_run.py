"""Training runs on a tiny target: learning, bitwise reproducible resumption, and validation."""

import dataclasses
import json
from pathlib import Path

import numpy as np
import pytest
import torch
from paceline.common.types.errors import InvalidRequest
from paceline.drafters.hidden import checkpoint
from paceline.engine.layers.quantisation import scheme_of
from paceline.engine.loader import resolver
from paceline.engine.loader.identity import fingerprint
from paceline.training import setup
from paceline.training.recipe import Recipe
from paceline.training.samples import SampleSet, anchor_positions
from paceline.training.trainer import DRAFTER_FOLDER, TrainingReport, loss_weights_at

from tests.unit.training.training_kit import losses, recipe_for, run_context, write_cache


@pytest.fixture(autouse=True)
def _home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PACELINE_HOME", str(tmp_path / "home"))


def test_run_learns_and_its_drafter_loads(tmp_path: Path) -> None:
    recipe, context = recipe_for(tmp_path, steps=150), run_context(tmp_path)
    trainer = setup.start_run(recipe, context)
    before = trainer.evaluate()
    values = losses(trainer)
    after = trainer.evaluate()
    assert np.mean(values[-10:]) < 0.5 * np.mean(values[:5])
    assert before.tau < 1.5
    assert after.tau > 3.5  # the maximum is 4, and counting is easy
    assert 1.0 <= after.tau_sampled <= 4.0
    assert all(0.8 < item <= 1.0 for item in after.per_position)
    drafter = checkpoint.load(context.out / DRAFTER_FOLDER, resolver.resolve(recipe.model))
    assert drafter.config == trainer.drafter.config
    assert drafter.config.target_layer_ids == (0, 2)


@pytest.mark.parametrize("kind", ["dspark", "dflash"])
def test_killed_run_resumes_bitwise_identically(tmp_path: Path, kind: str) -> None:
    recipe = recipe_for(tmp_path, drafter=kind)
    uninterrupted = losses(setup.start_run(recipe, run_context(tmp_path, "whole")))
    assert len(uninterrupted) == 12
    context = run_context(tmp_path, "killed")
    trainer = setup.start_run(recipe, context)

    def killed(report: TrainingReport) -> None:
        if report.step == 5:
            trainer.save()
        if report.step == 8:  # three steps after the last saved state
            raise OSError("killed")

    with pytest.raises(OSError, match="killed"):
        trainer.run(killed)
    resumed = setup.resume_run(context)
    assert resumed.step == 5
    assert losses(resumed) == uninterrupted[5:]
    logged = [json.loads(line) for line in (context.out / "log.jsonl").read_text().splitlines()]
    assert [item["step"] for item in logged] == list(range(1, 13))
    assert [item["loss"] for item in logged] == uninterrupted
    one, other = (torch.load(tmp_path / name / "state.pt")["weights"] for name in ("whole", "killed"))
    for name in one:
        assert torch.equal(one[name], other[name]), name


def test_stopping_saves(tmp_path: Path) -> None:
    context = run_context(tmp_path)
    trainer = setup.start_run(recipe_for(tmp_path), context)
    trainer.run(lambda report: trainer.stop() if report.step == 4 else None)
    assert setup.resume_run(context).step == 4


def test_resumed_run_accepts_appended_caches_only(tmp_path: Path) -> None:
    context = run_context(tmp_path)
    trainer = setup.start_run(recipe_for(tmp_path, steps=6), context)
    trainer.run(lambda report: trainer.stop() if report.step == 2 else None)
    more = setup.resume_run(run_context(tmp_path, caches=2))
    assert len(more.samples) == 180
    assert set(trainer.samples.held_out) < set(more.samples.held_out)
    assert len(losses(more)) == 4
    write_cache(tmp_path / "other", samples=50)
    with pytest.raises(InvalidRequest, match="cache"):
        setup.resume_run(dataclasses.replace(context, caches=[tmp_path / "other"]))


def test_each_epoch_visits_every_sample_in_a_seeded_order(tmp_path: Path) -> None:
    samples = SampleSet([write_cache(tmp_path / "cache")])
    count = len(samples.training)
    seen = [index for step in range(count) for index in samples.order(3, step, 2)]
    assert sorted(seen[:count]) == sorted(seen[count:]) == samples.training
    assert seen[:count] != seen[count:]
    assert samples.order(3, 5, 2) == seen[10:12]
    assert samples.order(4, 5, 2) != seen[10:12]
    assert samples.held_out
    assert not set(samples.held_out) & set(samples.training)


def test_fine_tuning_starts_from_a_checkpoint(tmp_path: Path) -> None:
    recipe, context = recipe_for(tmp_path, steps=60), run_context(tmp_path)
    first = setup.start_run(recipe, context)
    before = losses(first)
    more = dataclasses.replace(recipe, steps=3, init=str(context.out / DRAFTER_FOLDER), draft_vocab=9, block_size=5)
    second = setup.start_run(more, run_context(tmp_path, "more"))
    assert second.drafter.config == first.drafter.config  # the checkpoint's shape overrides the recipe's
    values = losses(second)
    assert max(values) < 0.7 * before[0]
    write_cache(tmp_path / "others", layer_ids=(0, 3))
    others = dataclasses.replace(context, caches=[tmp_path / "others"], out=tmp_path / "no")
    with pytest.raises(InvalidRequest, match="layers"):
        setup.start_run(more, others)


def test_cache_of_another_target_is_refused(tmp_path: Path) -> None:
    recipe, context = recipe_for(tmp_path), run_context(tmp_path)
    own, eight = (fingerprint(tmp_path / "target", None, scheme_of(weights)) for weights in ("", "int8"))
    for name, recorded in (("own", own), ("eight", eight), ("foreign", "f" * 64)):
        write_cache(tmp_path / name, fingerprint=recorded)
    setup.start_run(recipe, dataclasses.replace(context, caches=[tmp_path / "own", tmp_path / "eight"]))
    with pytest.raises(InvalidRequest, match=r"cache: expected hidden states .*\(target, .*other weights.*f{12}"):
        setup.start_run(recipe, dataclasses.replace(context, caches=[tmp_path / "foreign"]))


def test_anchors_precede_completion_tokens(tmp_path: Path) -> None:
    sample = SampleSet([write_cache(tmp_path / "cache")])[0]
    assert sample is not None
    first = int(np.flatnonzero(sample.loss_mask)[0])
    everywhere = anchor_positions(sample, None, None)
    assert everywhere.tolist() == list(range(first - 1, len(sample.input_ids) - 1))
    some = anchor_positions(sample, 4, np.random.default_rng(0))
    assert len(set(some.tolist())) == 4
    assert set(some.tolist()) <= set(everywhere.tolist())
    assert some.tolist() == anchor_positions(sample, 4, np.random.default_rng(0)).tolist()


def test_setup_errors_name_the_field(tmp_path: Path) -> None:
    recipe, context = recipe_for(tmp_path), run_context(tmp_path)
    with pytest.raises(InvalidRequest, match="init_layers"):
        setup.start_run(dataclasses.replace(recipe, init_layers=(1, 9)), context)
    with pytest.raises(InvalidRequest, match="init_layers"):
        setup.start_run(dataclasses.replace(recipe, init_layers=(1,)), context)
    with pytest.raises(InvalidRequest, match="speculators_model_type"):
        setup.start_run(dataclasses.replace(recipe, drafter="eagle3"), context)
    setup.start_run(recipe, context).save()
    with pytest.raises(InvalidRequest, match="out"):
        setup.start_run(recipe, context)
    with pytest.raises(InvalidRequest, match="resume"):
        setup.resume_run(run_context(tmp_path, "nothing"))


@pytest.mark.parametrize(
    ("fields", "name"),
    [
        ({}, "steps"),
        ({"steps": 1, "minutes": 1.0}, "steps"),
        ({"steps": 1, "init": "x"}, "init"),
        ({"steps": 0}, "steps"),
    ],
)
def test_recipe_errors_name_the_field(fields: dict[str, object], name: str) -> None:
    with pytest.raises(InvalidRequest) as refused:
        Recipe(**fields)
    assert refused.value.field == name


def test_learning_rate_and_distillation_schedules() -> None:
    recipe = Recipe(steps=100, warmup_steps=10, learning_rate=1.0, min_lr_ratio=0.1, distillation=0.8)
    assert recipe.learning_rate_at(0, 0.0) == pytest.approx(0.1)
    assert recipe.learning_rate_at(9, 0.0) == pytest.approx(1.0)
    assert recipe.learning_rate_at(50, 0.5) == pytest.approx(0.55)
    assert recipe.learning_rate_at(100, 1.0) == pytest.approx(0.1)
    assert [loss_weights_at(recipe, progress).distillation for progress in (0.0, 0.5, 1.0)] == pytest.approx(
        [0.8, 0.4, 0.0]
    )


def test_last_target_layers_are_copied_by_default() -> None:
    assert Recipe(steps=1, layers=2).copied_layers(30) == (28, 29)
    assert Recipe(steps=1, layers=2, init="random").copied_layers(30) is None
    assert Recipe(steps=1, layers=2, init_layers=(3, 29)).copied_layers(30) == (3, 29)


def test_recipe_and_log_keep_their_released_keys(tmp_path: Path) -> None:
    recipe = recipe_for(tmp_path, steps=1, batch_size=3, min_lr_ratio=0.5, max_grad_norm=2.0, backprop_confidence=True)
    context = run_context(tmp_path)
    losses(setup.start_run(recipe, context))
    stored = json.loads((context.out / "recipe.json").read_text())
    assert stored.items() >= {"samples": 3, "floor": 0.5, "warm_up": 3, "clip": 2.0, "confidence_teaches": True}.items()
    assert Recipe.load(context.out) == recipe
    assert list(json.loads((context.out / "log.jsonl").read_text())) == ["step", "loss", "rate", "rows", "hits"]


def test_a_run_keeps_the_users_files_whose_names_resemble_its_own(tmp_path: Path) -> None:
    recipe, context = recipe_for(tmp_path), run_context(tmp_path)
    context.out.mkdir()
    mine = [context.out / name for name in ("targets.csv", "targets-2026.jsonl", ".state.pt.staged")]
    for path in mine:
        path.write_text("mine")
    setup.start_run(recipe, context).save()
    assert [path.read_text() for path in mine] == ["mine"] * 3
    assert (context.out / "targets.bin").stat().st_mode & 0o777 == 0o600
