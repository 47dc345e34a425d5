"""Drafter checkpoints round-trip, and load only for the target that they were trained for."""

import dataclasses
import json
from pathlib import Path

import pytest
import torch
from paceline.common.types.errors import InvalidRequest, Unsupported
from paceline.drafters.hidden import checkpoint
from paceline.drafters.hidden.loading import read_projector
from paceline.drafters.hidden.target_weights import TargetWeights
from paceline.engine.loader.checkpoint.model_files import INDEX
from paceline.engine.loader.identity import fingerprint
from paceline.engine.loader.resolver import LocalModel
from safetensors.torch import load_file, save_file

from tests.unit.drafters.eagle_kit import small_eagle
from tests.unit.drafters.hidden_kit import CONFIG, HIDDEN, VOCAB, dflash, small_drafter, write_target


@pytest.fixture
def target(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> LocalModel:
    monkeypatch.setenv("PACELINE_HOME", str(tmp_path / "home"))
    return LocalModel(write_target(tmp_path / "verifier"), "tiny")


@pytest.mark.parametrize("config", [CONFIG, dflash(), dataclasses.replace(CONFIG, draft_vocab_size=VOCAB)])
def test_a_checkpoint_round_trips_with_the_targets_embedding(
    tmp_path: Path, target: LocalModel, config: object
) -> None:
    assert isinstance(config, type(CONFIG))
    drafter = small_drafter(dataclasses.replace(config, target_fingerprint=fingerprint(target.folder)))
    checkpoint.save(tmp_path / "drafter", drafter, dtype=torch.float32)
    loaded = checkpoint.load(tmp_path / "drafter", target, dtype=torch.float32)
    assert loaded.config == drafter.config
    assert loaded.vocabulary.target_ids.tolist() == drafter.vocabulary.target_ids.tolist()
    state = drafter.state_dict()
    assert state.keys() == loaded.state_dict().keys()
    for name, tensor in loaded.state_dict().items():
        assert torch.equal(tensor, state[name]), name
    assert not {"embed_tokens", "lm_head"} & state.keys()
    embedding = TargetWeights(target.folder).embedding().float()
    assert torch.equal(loaded.embed_tokens, embedding)
    assert torch.equal(loaded.lm_head, embedding[loaded.vocabulary.target_ids])


def test_int8_is_close_and_half_the_size(tmp_path: Path, target: LocalModel) -> None:
    drafter = small_drafter(dataclasses.replace(CONFIG, intermediate_size=4096))
    checkpoint.save(tmp_path / "wide", drafter)
    checkpoint.save(tmp_path / "narrow", drafter, int8=True)
    loaded = checkpoint.load(tmp_path / "narrow", target, dtype=torch.float32)
    for name, tensor in drafter.state_dict().items():
        step = tensor.abs().amax() / 127
        assert float((loaded.state_dict()[name] - tensor).abs().max()) <= float(step), name
    sizes = [(tmp_path / name / checkpoint.WEIGHTS).stat().st_size for name in ("wide", "narrow")]
    assert sizes[1] < 0.6 * sizes[0]


def test_the_projector_can_be_read_alone(tmp_path: Path) -> None:
    drafter, folder = small_drafter(dataclasses.replace(CONFIG, target_fingerprint="of the target")), tmp_path
    scales = {"fc.weight.int8_scale": torch.rand(HIDDEN) + 0.5}
    matrix = {"fc.weight": torch.randint(-127, 128, drafter.fc.weight.shape, dtype=torch.int8)}
    checkpoint.write(folder, drafter.config.to_json(), drafter.state_dict() | matrix | scales)
    whole, alone = checkpoint.read_tensors(folder), checkpoint.read_tensors(folder, ("fc.weight", "no such"))
    assert list(alone) == ["fc.weight"]
    assert torch.equal(alone["fc.weight"], whole["fc.weight"])
    assert whole["fc.weight"].dtype == torch.float32
    projector = read_projector(folder)
    assert torch.equal(projector.weight, whole["fc.weight"])
    assert projector.norm is not None
    assert torch.equal(projector.norm, whole["hidden_norm.weight"])
    assert projector.target == "of the target"


def test_another_target_is_refused(tmp_path: Path, target: LocalModel) -> None:
    drafter = small_drafter(dataclasses.replace(CONFIG, target_fingerprint=fingerprint(target.folder)))
    checkpoint.save(tmp_path / "drafter", drafter)
    other = LocalModel(write_target(tmp_path / "other", seed=9), "other")
    with pytest.raises(InvalidRequest, match="drafter: expected a drafter of other"):
        checkpoint.load(tmp_path / "drafter", other)
    with pytest.raises(InvalidRequest, match="drafter"):  # fewer layers are another model
        checkpoint.load(tmp_path / "drafter", dataclasses.replace(target, layers=2))


def test_missing_and_misshapen_tensors_are_named(tmp_path: Path, target: LocalModel) -> None:
    drafter = small_drafter()
    tensors = dict(drafter.state_dict()) | {"d2t": drafter.vocabulary.d2t()}
    folder, config = tmp_path / "drafter", CONFIG.to_json()
    checkpoint.write(folder, config, {name: t for name, t in tensors.items() if name != "fc.weight"})
    with pytest.raises(InvalidRequest, match=r"fc\.weight"):
        checkpoint.load(folder, target)
    checkpoint.write(folder, config, tensors | {"more": torch.zeros(1)})
    with pytest.raises(InvalidRequest, match="more"):
        checkpoint.load(folder, target)
    checkpoint.write(folder, config, tensors | {"fc.weight": torch.zeros(2, HIDDEN)})
    with pytest.raises(InvalidRequest, match=r"fc\.weight"):
        checkpoint.load(folder, target)
    checkpoint.write(folder, config, {name: t for name, t in tensors.items() if name != "d2t"})
    with pytest.raises(InvalidRequest, match="d2t"):
        checkpoint.load(folder, target)


def test_wrong_dtypes_are_named(tmp_path: Path, target: LocalModel) -> None:
    drafter = small_drafter()
    tensors = dict(drafter.state_dict()) | {"d2t": drafter.vocabulary.d2t()}
    for change, name in (
        ({"fc.weight": torch.ones_like(tensors["fc.weight"], dtype=torch.int8)}, r"fc\.weight"),  # without its scales
        ({"norm.weight": torch.ones(HIDDEN, dtype=torch.int64)}, r"norm\.weight"),
        ({"fc.weight.int8_scale": torch.ones(HIDDEN)}, r"fc\.weight\.int8_scale"),  # without its integers
    ):
        checkpoint.write(tmp_path / "drafter", CONFIG.to_json(), tensors | change)
        with pytest.raises(InvalidRequest, match=name):
            checkpoint.load(tmp_path / "drafter", target)


@pytest.mark.parametrize("name", ["config.json", "model.safetensors"])
@pytest.mark.parametrize("damage", ["empty", "cut", "deep", "list", "gone"])
def test_damaged_files_are_refused_in_one_line(name: str, damage: str, tmp_path: Path, target: LocalModel) -> None:
    checkpoint.save(tmp_path / "drafter", small_drafter())
    file = tmp_path / "drafter" / name
    whole = file.read_bytes()
    file.unlink()
    if damage != "gone":
        file.write_bytes({"empty": b"", "cut": whole[:-9], "deep": b"[" * 100_000, "list": b"[1]"}[damage])
    for read in (lambda folder: checkpoint.load(folder, target), read_projector):
        with pytest.raises(InvalidRequest) as refused:
            read(tmp_path / "drafter")
        assert "\n" not in str(refused.value)


def test_a_checkpoint_may_be_sharded(tmp_path: Path, target: LocalModel) -> None:
    drafter = small_drafter()
    checkpoint.save(tmp_path, drafter, dtype=torch.float32)
    tensors = load_file(tmp_path / checkpoint.WEIGHTS)
    (tmp_path / checkpoint.WEIGHTS).unlink()
    names = sorted(tensors)
    weight_map = {name: f"{number % 2}.safetensors" for number, name in enumerate(names)}
    for file in set(weight_map.values()):
        save_file({name: tensors[name] for name in names if weight_map[name] == file}, tmp_path / file)
    save_file(tensors, tmp_path / "3.safetensors")  # which the index doesn't name
    (tmp_path / INDEX).write_text(json.dumps({"weight_map": weight_map}))
    loaded = checkpoint.load(tmp_path, target, dtype=torch.float32).state_dict()
    assert all(torch.equal(loaded[name], tensor) for name, tensor in drafter.state_dict().items())


def test_a_drafter_for_another_hidden_size_is_refused(tmp_path: Path, target: LocalModel) -> None:
    wide = dataclasses.replace(CONFIG, hidden_size=2 * HIDDEN)
    with pytest.raises(InvalidRequest, match=r"drafter: expected the target's \[vocab_size, hidden_size\] \[64, 32\]"):
        checkpoint.build(wide, {"d2t": small_drafter().vocabulary.d2t()}, target, torch.bfloat16)


def test_a_huge_layer_count_is_refused(tmp_path: Path, target: LocalModel) -> None:
    checkpoint.save(tmp_path, small_drafter())
    data = json.loads((tmp_path / "config.json").read_text())
    data["transformer_layer_config"] |= {"num_hidden_layers": 10**9}
    (tmp_path / "config.json").write_text(json.dumps(data))
    with pytest.raises(InvalidRequest, match="num_hidden_layers"):
        checkpoint.load(tmp_path, target)


def test_a_projector_of_another_shape_is_refused(tmp_path: Path) -> None:
    drafter = small_drafter()
    for name in ("fc.weight", "hidden_norm.weight"):
        short = {name: drafter.state_dict()[name][:-1].clone()}
        checkpoint.write(tmp_path, drafter.config.to_json(), dict(drafter.state_dict()) | short)
        with pytest.raises(InvalidRequest, match=name):
            read_projector(tmp_path)


def test_a_folder_without_a_drafter_is_refused(tmp_path: Path, target: LocalModel) -> None:
    with pytest.raises(InvalidRequest, match=r"config\.json"):
        checkpoint.load(tmp_path, target)
    (tmp_path / "config.json").write_text(json.dumps({"speculators_model_type": "medusa"}))
    with pytest.raises(Unsupported, match="speculators_model_type"):
        checkpoint.load(tmp_path, target)


def test_load_refuses_an_eagle3_checkpoint(tmp_path: Path, target: LocalModel) -> None:
    checkpoint.save(tmp_path, small_eagle())
    with pytest.raises(Unsupported, match="use a dspark or dflash"):
        checkpoint.load(tmp_path, target)


def test_an_untied_head_is_read_from_its_own_tensor(tmp_path: Path) -> None:
    head, embedding = torch.randn(4, 2), torch.randn(4, 2)
    save_file({"model.embed_tokens.weight": embedding, "lm_head.weight": head}, tmp_path / "model.safetensors")
    weights = TargetWeights(tmp_path)
    assert torch.equal(weights.head(), head)
    assert torch.equal(weights.embedding(), embedding)
