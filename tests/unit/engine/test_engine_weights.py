"""Memory-mapped safetensors: file selection, content, lifetime and errors."""

import json
from pathlib import Path

import psutil
import pytest
import torch
from paceline.common.types.errors import InvalidRequest
from paceline.engine.loader.checkpoint.model_files import INDEX
from paceline.engine.loader.checkpoint.weights import Weights
from safetensors.torch import save_file


def _save(folder: Path, files: dict[str, dict[str, torch.Tensor]]) -> None:
    for name, tensors in files.items():
        save_file(tensors, folder / name, metadata={"format": "pt"})
    weight_map = {tensor: name for name, tensors in files.items() for tensor in tensors}
    (folder / INDEX).write_text(json.dumps({"weight_map": weight_map}))


def test_tensors_are_those_of_the_files(tmp_path: Path) -> None:
    first = {"a": torch.randn(3, 5), "b": torch.randn(7).to(torch.bfloat16), "none": torch.empty(0, 4)}
    second = {"c": torch.randn(2, 2, 2, dtype=torch.float64), "count": torch.arange(4)}
    _save(tmp_path, {"model-1.safetensors": first, "model-2.safetensors": second})
    save_file({"a": torch.zeros(1)}, tmp_path / "consolidated.safetensors")  # not in the index, so ignored
    weights = Weights(tmp_path)
    for name, expected in (first | {"c": second["c"]}).items():
        got = weights.tensor(name)
        assert (got.dtype, got.shape) == (expected.dtype, expected.shape)
        assert torch.equal(got, expected)
    assert "count" not in weights  # listed, but not floating-point
    assert weights.shapes["count"] == (4,)
    assert "d" not in weights


def test_tensors_are_copy_on_write(tmp_path: Path) -> None:
    save_file({"a": torch.zeros(8)}, tmp_path / "model.safetensors")
    weights = Weights(tmp_path)
    mine = weights.tensor("a")
    mine.fill_(1)
    assert not weights.tensor("a").any()


def test_each_tensor_gives_its_memory_back(tmp_path: Path) -> None:
    count, size = 4, 1 << 23  # 32 MiB each
    save_file({str(number): torch.zeros(size) for number in range(count)}, tmp_path / "model.safetensors")
    weights = Weights(tmp_path)
    before = psutil.Process().memory_info().rss
    for number in range(count):
        assert not weights.tensor(str(number)).any()
        assert psutil.Process().memory_info().rss - before < 2 * 4 * size


def _header(entries: object, data: bytes = b"") -> bytes:
    text = json.dumps(entries).encode()
    return len(text).to_bytes(8, "little") + text + data


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"", "is not an intact safetensors file"),
        (b"\xff" * 64, "is not an intact safetensors file"),
        (_header({"a": {"dtype": "F32"}}), "is not an intact safetensors file"),
        (_header([1]), "is not an intact safetensors file"),
        (_header({"a": {"dtype": "F32", "shape": [4], "data_offsets": [0, 16]}}, b"\0" * 12), "not an intact"),
        (_header({"a": {"dtype": "F32", "shape": [2], "data_offsets": [0, 16]}}, b"\0" * 16), "not an intact"),
        (_header({"a.weight": {"dtype": "I8", "shape": [4], "data_offsets": [0, 4]}}, b"\0" * 4), "a.weight in I8"),
    ],
)
def test_corrupt_files_are_refused(content: bytes, message: str, tmp_path: Path) -> None:
    (tmp_path / "model.safetensors").write_bytes(content)
    with pytest.raises(InvalidRequest, match=message):
        Weights(tmp_path)


@pytest.mark.parametrize(
    ("index", "message"),
    [
        (None, "a folder with model.safetensors or model.safetensors.index.json"),
        ("{", "model.safetensors.index.json cannot be read"),
        ("[]", "does not contain a JSON object"),
        ("{}", "a weight_map"),
        ('{"weight_map": {}}', "a weight_map"),
        ('{"weight_map": {"a": 1}}', "a weight_map"),
        ('{"weight_map": {"a": "../a.safetensors"}}', "a weight_map"),
        ('{"weight_map": {"a": "one.safetensors", "b": "gone.safetensors"}}', "gone.safetensors, which"),
        (
            '{"weight_map": {"a": "one.safetensors", "b": "two.safetensors"}}',
            "a in one file, got one.safetensors and two",
        ),
    ],
)
def test_invalid_indexes_are_refused(index: str | None, message: str, tmp_path: Path) -> None:
    for name in ("one", "two"):
        save_file({"a": torch.zeros(2)}, tmp_path / f"{name}.safetensors")
    if index is not None:
        (tmp_path / INDEX).write_text(index)
    with pytest.raises(InvalidRequest, match=message):
        Weights(tmp_path)


def test_an_adapter_is_no_model(tmp_path: Path) -> None:
    (tmp_path / "adapter_config.json").write_text("{}")
    save_file({"a": torch.zeros(2)}, tmp_path / "model.safetensors")
    with pytest.raises(InvalidRequest, match="an adapter"):
        Weights(tmp_path)
