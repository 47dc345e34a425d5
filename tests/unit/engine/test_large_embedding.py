"""A large embedding table is read row by row, so it takes none of the process's memory."""

import json
import os
from pathlib import Path

import pytest
import torch
from paceline.engine.loader.checkpoint.model_files import BLOCK_FORMATS
from paceline.engine.loader.checkpoint.weights import MAX_MAPPED_EMBEDDING_BYTES, Weights

from tests.models.blocks_kit import gguf_values, random_blocks

WIDTH = 64
ROWS = MAX_MAPPED_EMBEDDING_BYTES // WIDTH
FILE = "model.safetensors"


def large_embedding(folder, stored="BF16"):
    """Return a module whose table is in a sparse file, and the values of its last three rows."""
    data = random_blocks("Q8_0", 3, WIDTH)
    values = gguf_values("Q8_0", data).bfloat16()
    if stored == "U8":
        (folder / "config.json").write_text(json.dumps({BLOCK_FORMATS: {"table": "Q8_0"}}))
    else:
        data = values.float() if stored == "F32" else values
    entry = {"dtype": stored, "shape": [ROWS, data.shape[1]], "data_offsets": [0, ROWS * data[0].nbytes]}
    header = json.dumps({"table": entry}).encode()
    with (folder / FILE).open("wb") as file:
        file.write(len(header).to_bytes(8, "little") + header)
        file.seek((ROWS - 3) * data[0].nbytes, os.SEEK_CUR)
        file.write(data.view(torch.uint8).numpy().tobytes())
    module = torch.nn.Embedding(1, WIDTH)
    Weights(folder).install(module, "table", torch.bfloat16, lazy=True)
    return module, values


@pytest.mark.parametrize("stored", ["BF16", "F32", "U8"])
def test_lookups_are_exact_map_nothing_and_outlive_the_file(stored, tmp_path):
    module, values = large_embedding(tmp_path, stored)
    (tmp_path / FILE).unlink()
    ids = torch.tensor([[2, 0, 2, 1]])
    assert torch.equal(module(ROWS - 3 + ids), values[ids])
    assert str(tmp_path) not in Path("/proc/self/maps").read_text()


def test_missing_rows_are_errors(tmp_path):
    module, _ = large_embedding(tmp_path)
    for index in (-1, ROWS):
        with pytest.raises(IndexError):
            module(torch.tensor([index]))
    os.truncate(tmp_path / FILE, 1000)
    with pytest.raises(OSError, match="truncated"):
        module(torch.tensor([0, ROWS - 1]))
