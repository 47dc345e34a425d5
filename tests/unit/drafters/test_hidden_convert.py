"""Drafter import and export. ``bench interchange`` checks that ``speculators`` computes the same logits."""

import dataclasses
import json
from pathlib import Path
from typing import Any

import pytest
import torch
from paceline.common.types.errors import InvalidRequest, Unsupported
from paceline.drafters.hidden import checkpoint, convert
from paceline.drafters.hidden.__main__ import main
from paceline.drafters.hidden.config import HiddenConfig
from paceline.drafters.hidden.network import HiddenDrafter
from paceline.drafters.hidden.target_weights import TargetWeights
from paceline.engine.loader.identity import fingerprint
from paceline.engine.loader.resolver import LocalModel
from safetensors.torch import load_file, save_file

from tests.unit.drafters.hidden_kit import CONFIG, VOCAB, dflash, small_drafter, write_target

FULL_VOCAB = dataclasses.replace(CONFIG, draft_vocab_size=VOCAB)


@pytest.fixture
def target(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> LocalModel:
    monkeypatch.setenv("PACELINE_HOME", str(tmp_path / "home"))
    return LocalModel(write_target(tmp_path / "verifier"), "tiny")


def _drafter(config: HiddenConfig, target: LocalModel) -> HiddenDrafter:
    """Return a random drafter with the target's embedding and LM head."""
    weights = TargetWeights(target.folder)
    like = small_drafter(config)
    drafter = HiddenDrafter(config, like.vocabulary, weights.embedding().float(), weights.head().float())
    drafter.load_state_dict(like.state_dict())
    return drafter.eval()


def _export(tmp_path: Path, drafter: HiddenDrafter, form: str) -> Path:
    folder = tmp_path / form
    convert.export(drafter, folder, form=form, verifier="owner/name", dtype=torch.float32)
    return folder


@pytest.mark.parametrize(
    ("config", "form"),
    [
        (CONFIG, "speculators"),
        (FULL_VOCAB, "speculators"),
        (dflash(), "speculators"),
        (FULL_VOCAB, "deepspec"),
        (dflash(FULL_VOCAB, sample_from_anchor=True), "deepspec"),
    ],
)
def test_export_and_import_round_trip(tmp_path: Path, target: LocalModel, config: HiddenConfig, form: str) -> None:
    drafter = _drafter(config, target)
    imported = convert.import_drafter(_export(tmp_path, drafter, form), target)
    named = {"target_model": "tiny", "target_fingerprint": fingerprint(target.folder)}
    if form == "deepspec":
        named["target_architecture"] = ""
    assert imported.config == dataclasses.replace(config, **named)  # type: ignore[arg-type]  # all of them str
    assert imported.vocabulary.target_ids.tolist() == drafter.vocabulary.target_ids.tolist()
    state = drafter.state_dict()
    for name, tensor in imported.state_dict().items():
        assert torch.equal(tensor, state[name]), name


def test_speculators_export_includes_the_reduced_lm_head(tmp_path: Path, target: LocalModel) -> None:
    drafter = _drafter(CONFIG, target)
    tensors = load_file(_export(tmp_path, drafter, "speculators") / checkpoint.WEIGHTS)
    assert torch.equal(tensors["lm_head.weight"], drafter.lm_head)
    assert tensors["t2d"].sum() == len(tensors["d2t"]) == CONFIG.draft_vocab_size
    config = json.loads((tmp_path / "speculators" / "config.json").read_text())
    assert config["speculators_config"]["verifier"]["name_or_path"] == "owner/name"


@pytest.mark.parametrize(
    ("config", "field"), [(CONFIG, "draft_vocab_size"), (dflash(FULL_VOCAB), "sample_from_anchor")]
)
def test_configs_that_deepspec_cannot_represent_are_refused(
    tmp_path: Path, target: LocalModel, config: HiddenConfig, field: str
) -> None:
    with pytest.raises(Unsupported) as refused:
        _export(tmp_path, _drafter(config, target), "deepspec")
    assert refused.value.field == field


@pytest.mark.parametrize(
    ("change", "field"),
    [
        ({"architectures": ["Gemma4DSparkModel"]}, "architectures"),
        ({"markov_head_type": "gated"}, "markov_head_type"),
        ({"layer_types": ["sliding_attention"]}, "layer_types"),
        ({"target_layer_ids": None}, "target_layer_ids"),
    ],
)
def test_unsupported_deepspec_drafters_are_refused_by_name(
    tmp_path: Path, target: LocalModel, change: dict[str, Any], field: str
) -> None:
    folder = _export(tmp_path, _drafter(FULL_VOCAB, target), "deepspec")
    data = json.loads((folder / "config.json").read_text()) | change
    if change.get(field, "") is None:
        del data[field]
    with pytest.raises(InvalidRequest) as refused:
        convert.parse_config(data)
    assert refused.value.field.endswith(field)


def test_a_drafter_of_another_target_is_refused(tmp_path: Path, target: LocalModel) -> None:
    folder = _export(tmp_path, _drafter(CONFIG, target), "speculators")
    tensors = load_file(folder / checkpoint.WEIGHTS)
    save_file(tensors | {"lm_head.weight": tensors["lm_head.weight"] + 1}, folder / checkpoint.WEIGHTS)
    with pytest.raises(Unsupported, match=r"lm_head\.weight"):
        convert.import_drafter(folder, target)
    data = json.loads((folder / "config.json").read_text())
    data["transformer_layer_config"]["vocab_size"] = 128
    (folder / "config.json").write_text(json.dumps(data))
    with pytest.raises(InvalidRequest, match="drafter"):
        convert.import_drafter(folder, target)


def test_export_and_import_from_the_command_line(
    tmp_path: Path, target: LocalModel, capsys: pytest.CaptureFixture[str]
) -> None:
    config = dataclasses.replace(CONFIG, target_fingerprint=fingerprint(target.folder))
    drafter = _drafter(config, target)
    checkpoint.save(tmp_path / "own", drafter, dtype=torch.float32)
    common = ["--model", str(target.folder), "--dtype", "float32"]
    assert main(["export", str(tmp_path / "own"), str(tmp_path / "theirs"), *common]) == 0
    assert main(["import", str(tmp_path / "theirs"), str(tmp_path / "again"), *common]) == 0
    imported = checkpoint.load(tmp_path / "again", target, dtype=torch.float32)
    for name, tensor in imported.state_dict().items():
        assert torch.equal(tensor, drafter.state_dict()[name]), name
    assert main(["export", str(tmp_path / "own"), str(tmp_path / "no"), "--format", "deepspec", *common]) == 2
    assert "draft_vocab_size" in capsys.readouterr().err


@pytest.mark.parametrize("form", convert.FORMATS)
def test_an_export_replaces_an_earlier_one_but_no_model_and_not_its_source(
    tmp_path: Path, target: LocalModel, form: str
) -> None:
    checkpoint.save(own := tmp_path / "own", drafter := _drafter(FULL_VOCAB, target))
    earlier = _export(tmp_path, drafter, form)  # without digests, as earlier releases wrote it

    def export(out: Path) -> int:
        return main(["export", str(own), str(out), "--format", form, "--model", str(target.folder)])

    kept = {path: path.read_bytes() for path in (*own.iterdir(), *target.folder.iterdir())}
    assert [export(out) for out in (earlier, earlier, target.folder, own)] == [0, 0, 2, 2]
    (earlier / "model.safetensors").unlink()
    (earlier / "model.safetensors").symlink_to(target.folder / "model.safetensors")
    assert export(earlier) == 2
    assert {path: path.read_bytes() for path in kept} == kept
