"""A GGUF file is served from where it is, with the fingerprint that a copy of it has."""

import os
import shutil

import gguf
import pytest
import torch
from paceline.common.types.errors import InvalidRequest
from paceline.engine.convert import convert_gguf
from paceline.engine.layers.block_formats import GGUF_FORMATS
from paceline.engine.loader.checkpoint.model_files import CONFIG, read_json, stored_bytes, stored_tensor_names
from paceline.engine.loader.checkpoint.weight_links import LINKS, OWN_TENSORS
from paceline.engine.loader.checkpoint.weights import Weights
from paceline.engine.loader.folder_check import check_folder
from paceline.engine.loader.gguf import blocks as gguf_blocks
from paceline.engine.loader.gguf.header import read_header
from paceline.engine.loader.identity import fingerprint

from tests.models import test_engine_formats, test_engine_gguf_start
from tests.models.engine_tiny import tiny_model
from tests.models.gguf_kit import write_gguf
from tests.models.test_engine_gguf_blocks import MODELS, write_quantised

UNQUANTISED = {
    **{name: model for name, model in test_engine_formats.MODELS.items() if name not in ("gpt2", "linear", "yarn")},
    "smollm3": test_engine_gguf_start.MODELS["smollm3"][:2],
}


def assert_links_equal_a_copy(path):
    """Return the linked folder. The copy is written by safetensors or transformers, as in earlier releases."""
    linked, copied = path.with_name("linked"), path.with_name("copied")
    convert_gguf(path, linked, expand=False)
    convert_gguf(path, copied, kept_types=GGUF_FORMATS)
    assert read_json(linked / CONFIG) == read_json(copied / CONFIG)
    assert sorted(stored_tensor_names(linked)) == sorted(stored_tensor_names(copied))
    ours, expected = Weights(linked), Weights(copied)
    for name in expected.shapes:
        torch.testing.assert_close(ours.tensor(name), expected.tensor(name), rtol=0, atol=0, msg=name)
    assert fingerprint(linked) == fingerprint(copied)
    return linked


def assert_no_matrix_is_copied(folder):
    assert not list(folder.glob("*.safetensors"))
    assert (folder / OWN_TENSORS).stat().st_size < 0.03 * stored_bytes(folder)


@pytest.mark.parametrize(("name", "split"), [*((name, 0) for name in MODELS), ("llama", 5)])
def test_a_quantised_file(name, split, tmp_path):
    write_quantised(tmp_path / "model.gguf", name, split=split)
    assert_no_matrix_is_copied(assert_links_equal_a_copy(max(tmp_path.iterdir())))


@pytest.mark.parametrize(
    ("name", "kinds"),
    [*((name, ["F16"]) for name in UNQUANTISED), *(("gemma3", kinds) for kinds in (["BF16"], ["F32"], ["F16", "F32"]))],
)
def test_an_unquantised_file(name, kinds, tmp_path):
    def narrow(tensors):
        for index, (key, data) in enumerate(tensors.items()):
            kind = gguf.GGMLQuantizationType[kinds[index % len(kinds)]]
            if data.ndim == 2:
                tensors[key] = gguf.quantize(data, kind), kind
            elif "norm" in key:
                tensors[key] = data + 0.3

    architecture, config = UNQUANTISED[name]
    write_gguf(tmp_path / "model.gguf", tiny_model(config, torch.float32), architecture, change=narrow)
    folder = assert_links_equal_a_copy(tmp_path / "model.gguf")
    if len(kinds) == 1:
        assert_no_matrix_is_copied(folder)


def test_tensors_are_grouped_into_the_files_of_earlier_releases():
    mebibytes = {"a": 200, "b": 100, "c": 28, "d": 127, "e": 5}
    shards = gguf_blocks._shards(mebibytes.items(), lambda size: size << 20)
    assert [(file, "".join(names)) for file, names in shards] == [
        ("model-00000.safetensors", "a"),
        ("model-00001.safetensors", "bc"),
        ("model-00003.safetensors", "de"),
    ]


@pytest.fixture
def linked(tmp_path):
    write_quantised(tmp_path / "model.gguf", "tied", ("Q4_K",))
    convert_gguf(tmp_path / "model.gguf", tmp_path / "linked", expand=False)
    check_folder(tmp_path / "linked")
    return tmp_path / "linked"


@pytest.mark.parametrize("change", [os.unlink, lambda path: os.utime(path, (1, 1)), lambda path: os.truncate(path, 9)])
def test_a_folder_whose_file_has_changed_is_refused(change, linked):
    change(linked.with_name("model.gguf"))
    for read in (Weights, fingerprint, check_folder):
        with pytest.raises(InvalidRequest, match=r"are in .*model\.gguf, which has changed"):
            read(linked)


@pytest.mark.parametrize("name", [LINKS, OWN_TENSORS])
@pytest.mark.parametrize("content", [b"", b"[]", b'{"sources": [], "shards": {"a": {"b": [1]}}}'])
def test_a_damaged_folder_is_refused(name, content, linked):
    (linked / name).write_bytes(content)
    with pytest.raises(InvalidRequest, match="delete the folder"):
        Weights(linked)


def test_the_fingerprint_follows_the_weights_and_not_their_place(linked):
    def fingerprint_of_copy(name, flipped_bits):
        path = shutil.copy(linked.with_name("model.gguf"), linked.with_name(f"{name}.gguf"))
        content = bytearray(path.read_bytes())
        content[read_header([path]).tensors["blk.1.attn_q.weight"].start + 500] ^= flipped_bits
        path.write_bytes(content)
        convert_gguf(path, linked.with_name(name), expand=False)
        return fingerprint(linked.with_name(name))

    assert fingerprint_of_copy("same", 0) == fingerprint(linked) != fingerprint_of_copy("other", 1)
