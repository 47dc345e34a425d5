"""Reads stored pages that hold all layers, for an engine that keeps its sliding-window layers apart."""

from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class PageSplit:
    """Divides a page that has all layers into a KV page and a window page."""

    layer_bytes: Sequence[int]
    windowed_layers: frozenset[int]

    @property
    def page_bytes(self) -> int:
        return sum(self.layer_bytes)

    def select(self, page: memoryview, *, windowed: bool) -> memoryview:
        parts = []
        offset = 0
        for layer, num_bytes in enumerate(self.layer_bytes):
            if (layer in self.windowed_layers) == windowed:
                parts.append(page[offset : offset + num_bytes])
            offset += num_bytes
        return memoryview(bytearray().join(parts))  # torch warns about read-only buffers
