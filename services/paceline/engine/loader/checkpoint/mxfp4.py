"""Reads gpt-oss's published checkpoints, whose experts are stacked and in MXFP4.

They appear as separate experts in GGUF's MXFP4 blocks, which hold the same values in another order.
"""

from collections.abc import Callable
from functools import partial
from pathlib import Path

import torch
from torch import Tensor

from paceline.common.types.errors import Described, InvalidRequest
from paceline.engine.layers.block_formats import FORMATS
from paceline.engine.layers.matrix import StoredMatrix
from paceline.engine.loader.checkpoint.weights import Weights

_FORMAT = FORMATS["MXFP4"]
_PARTS = {"gate_up_proj": ("gate_proj", "up_proj"), "down_proj": ("down_proj",)}  # whose rows alternate
_BLOCKS, _SCALES, _BIAS = "_blocks", "_scales", "_bias"


class Mxfp4Weights(Weights):
    def __init__(self, folder: Path) -> None:
        self._matrices: dict[str, Callable[[int, int], Tensor]] = {}
        self._biases: dict[str, Callable[[], Tensor]] = {}
        super().__init__(folder)
        for stem in [name.removesuffix(_BLOCKS) for name in self.shapes if name.endswith(_BLOCKS)]:
            if stem.rpartition(".")[2] in _PARTS:
                self._split(stem)

    def __contains__(self, name: str) -> bool:
        return name in self._matrices or name in self._biases or super().__contains__(name)

    def tensor(self, name: str) -> Tensor:
        if name in self._matrices:
            return self.matrix(name, torch.bfloat16).dense()
        return self._biases[name]() if name in self._biases else super().tensor(name)

    def matrix(self, name: str, dtype: torch.dtype) -> StoredMatrix:
        if name not in self._matrices:
            return super().matrix(name, dtype)
        return StoredMatrix(self.shapes[name], dtype, self._matrices[name], _FORMAT)

    def _split(self, stem: str) -> None:
        path, _, kind = stem.rpartition(".")
        parts = _PARTS[kind]
        count, rows, blocks = self._check(stem, len(parts))
        for suffix in (_BLOCKS, _SCALES, _BIAS):
            del self.shapes[stem + suffix]
        for expert in range(count):
            for first, part in enumerate(parts):
                name, own = f"{path}.{expert}.{part}", (expert, slice(first, None, len(parts)))
                self.shapes[f"{name}.weight"] = rows // len(parts), blocks * _FORMAT.block_size
                self.shapes[f"{name}.bias"] = (rows // len(parts),)
                self._matrices[f"{name}.weight"] = partial(self._read_blocks, stem, own)
                self._biases[f"{name}.bias"] = partial(self._select, stem + _BIAS, own)

    def _check(self, stem: str, num_parts: int) -> tuple[int, ...]:
        """Return the numbers of experts, rows and blocks per row."""
        blocks, scales, bias = (self.shapes.get(stem + suffix, ()) for suffix in (_BLOCKS, _SCALES, _BIAS))
        fits = len(scales) == 3 and blocks == (*scales, 16) and bias == scales[:2] and scales[1] % num_parts == 0
        if not fits or any(self.tensor(stem + suffix).dtype != torch.uint8 for suffix in (_BLOCKS, _SCALES)):
            expected = f"bytes of MXFP4 blocks, with matching scales and biases, for {stem}"
            raise InvalidRequest("model", expected=expected, got=Described(f"the shapes {blocks}, {scales} and {bias}"))
        return scales

    def _select(self, name: str, rows: tuple[int, slice]) -> Tensor:
        return super().tensor(name)[rows]

    def _read_blocks(self, stem: str, rows: tuple[int, slice], start: int, stop: int) -> Tensor:
        """A byte holds neighbouring weights here, and weights that are 16 apart in GGUF."""
        pairs, scales = (self._select(stem + suffix, rows)[start:stop] for suffix in (_BLOCKS, _SCALES))
        first, second = pairs[..., :8], pairs[..., 8:]
        packed = torch.stack((first & 15 | second << 4, first >> 4 | second & 240), -1).flatten(-2)
        return torch.cat((scales[..., None], packed), -1).flatten(1)
