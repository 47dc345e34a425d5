"""Neither a second copy of the embedding nor reclaimed pages can improve the figure for idle memory."""

import mmap

import psutil
import pytest
import torch
from safetensors.torch import save_file

from bench.lib.idle_memory import resident_bytes, weight_bytes


@pytest.mark.parametrize("head", [{}, {"lm_head.weight": (100, 32)}])
@pytest.mark.parametrize(("weights", "head_row", "layer_row"), [("", 64, 64), ("w8a8", 34, 34), ("int4", 34, 20)])
def test_weights_count_once_in_their_served_formats(head, weights, head_row, layer_row, tmp_path):
    shapes = {"model.embed_tokens.weight": (100, 32), "up_proj.weight": (7, 32), "norm.weight": (32,), **head}
    save_file({name: torch.zeros(shape) for name, shape in shapes.items()}, tmp_path / "model.safetensors")
    assert weight_bytes(tmp_path, weights) == 100 * head_row + 7 * layer_row + 64


def test_mapped_weights_count_even_if_they_are_not_resident(tmp_path):
    size, before = 4 << 30, resident_bytes(psutil.Process())
    with (tmp_path / "a.weights").open("w+b") as file:
        file.truncate(size)
        with mmap.mmap(file.fileno(), 0):
            assert resident_bytes(psutil.Process()) - before > size / 2
