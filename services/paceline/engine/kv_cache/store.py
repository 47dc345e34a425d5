"""The tensors behind the pages, allocated once. Page 0 stays zero.

Beside them, one vector of context features per position and projector: whoever shares or loses a page shares or loses
its features with it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from paceline.engine.backends.cpu.memory import zeros
from paceline.engine.interface import KvRequest
from paceline.engine.kv_cache.blocks import KV
from paceline.engine.kv_cache.pages import BlockTable
from paceline.engine.kv_cache.sizes import PAGE


@dataclass(frozen=True, slots=True)
class LayerShape:
    """KV geometry of one attention layer."""

    kv_heads: int
    key_dim: int
    value_dim: int


class KVStore:
    """K and V of every layer in the model's dtype, allocated here and never again: a page's layers lie together, so
    that a page is moved by one copy. On a CPU the system provides their memory as pages are first written to.

    Attributes:
        pages: [pages + 1, numbers of a page]; of each layer in turn its keys [PAGE, heads * dim], then its values.
        keys, values: per layer a view of them, [pages + 1, PAGE, heads * dim]. Kernels order the numbers of a layer's
            page as they like.
        features: [(pages + 1) * PAGE, width] for each projector.
    """

    def __init__(
        self,
        shapes: Sequence[LayerShape],
        table: BlockTable,
        *,
        dtype: torch.dtype,
        device: torch.device,
        widths: Mapping[str, int] | None = None,
        masked: bool = True,
    ) -> None:
        """
        Args:
            widths: numbers per position of each kind of features, by the projector's fingerprint.
            masked: attention multiplies what a row does not see by weights of 0, so pages have to be zeroed for their
                next owner.
        """
        count = table.total + 1
        widths_of = [(shape.kv_heads * shape.key_dim, shape.kv_heads * shape.value_dim) for shape in shapes]
        self.shapes = tuple(shapes)
        self.pages = zeros(count, PAGE * sum(map(sum, widths_of)), dtype, device)
        parts = torch.split(self.pages, [PAGE * width for pair in widths_of for width in pair], 1)
        views = [part.view(count, PAGE, -1) for part in parts]
        self.keys, self.values = views[0::2], views[1::2]
        self.features = {
            name: torch.zeros(count * PAGE, width, dtype=dtype, device=device) for name, width in (widths or {}).items()
        }
        self._table = table
        self._stale: deque[int] | None = deque() if masked else None  # handed out, not yet zeroed; append is atomic

    @property
    def nbytes(self) -> int:
        """Bytes of all pages, the page of zeros included."""
        return sum(tensor.nbytes for tensor in (self.pages, *self.features.values()))

    @property
    def position_bytes(self) -> int:
        """Bytes of K and V of one position."""
        return self.pages[0].nbytes // PAGE

    def reserve(self, session_id: str, max_len: int) -> bool:
        """Pages for a session; they are zeroed by ``clear``. Pure bookkeeping: any thread may call it."""
        fresh = self._table.reserve(session_id, max_len)
        if fresh is None:
            return False
        self._hand_out(fresh)
        return True

    def admit(self, request: KvRequest, salt: bytes) -> int | None:
        """See BlockTable.admit; leading positions that need not be computed. As ``reserve``, pure bookkeeping."""
        admission = self._table.admit(request, salt)
        if admission is None:
            return None
        self._hand_out(admission.fresh)
        return admission.reused

    def clear(self) -> None:
        """Zero the pages handed out since the last step, if they have to be; to be called before a step, in the
        engine's thread.

        Masked positions take part in torch's products with weight 0: a former owner's inf or NaN would come through,
        and one session's bits would depend on another's past. Shared pages are never among them: whoever is given a
        page to write to is its only holder, and it is zeroed before the step that writes to it first. Features are left
        alone: nobody reads a position's before they are written.
        """
        if not self._stale:
            return
        fresh = [self._stale.popleft() for _ in range(len(self._stale))]
        self.pages.index_fill_(0, torch.tensor(fresh, device=self.pages.device), 0)

    @property
    def segments(self) -> dict[str, int]:
        """Bytes of a page: its keys and values, and the features of each projector. See ``blocks``."""
        features = {name: PAGE * kept[0].nbytes for name, kept in self.features.items()}
        return {KV: self.pages[0].nbytes, **features}

    def read_pages(self, segment: str, pages: Sequence[int], into: memoryview) -> None:
        """See ``blocks.PageMemory``."""
        held = self._segment(segment)
        there = torch.frombuffer(into, dtype=held.dtype).view(len(pages), -1)
        chosen = torch.tensor(pages, device=held.device)
        if held.is_cpu:
            torch.index_select(held, 0, chosen, out=there)
        else:
            there.copy_(held.index_select(0, chosen))

    def write_pages(self, segment: str, pages: Sequence[int], data: memoryview) -> None:
        """See ``blocks.PageMemory``."""
        self.clear()  # one of them may have been handed out, and given back, since the last step
        held = self._segment(segment)
        came = np.frombuffer(data, np.uint8).reshape(len(pages), -1)  # torch would mind that data may be read-only
        if held.is_cpu:
            there = held.view(torch.uint8).numpy()
            for page, content in zip(pages, came, strict=True):
                there[page] = content
        else:
            copied = torch.from_numpy(came.copy()).view(held.dtype)
            held.index_copy_(0, torch.tensor(pages, device=held.device), copied.to(held.device))

    def _segment(self, name: str) -> Tensor:
        """[pages + 1, numbers of a page]."""
        return self.pages if name == KV else self.features[name].view(len(self.pages), -1)

    def write(self, layer: int, slots: Tensor, key: Tensor, value: Tensor) -> None:
        """Store rows. slots: int64 [n]; key: [n, kv_heads, key_dim]; value: [n, kv_heads, value_dim]."""
        where = slots // PAGE, slots % PAGE
        self.keys[layer].index_put_(where, key.reshape(len(slots), -1))
        self.values[layer].index_put_(where, value.reshape(len(slots), -1))

    @staticmethod
    def gather(store: Tensor, pages: Tensor, *, block: int, heads: int) -> Tensor:
        """float32 copies of pages, per head. store: ``keys`` or ``values`` of a layer; pages: int64
        [blocks * block / PAGE] → [blocks, heads, block, dim]."""
        by_head = store.index_select(0, pages).view(-1, block, heads, store.shape[2] // heads).transpose(1, 2)
        return torch.empty(by_head.shape, dtype=torch.float32, device=store.device).copy_(by_head)

    def _hand_out(self, pages: Sequence[int]) -> None:
        if self._stale is not None:
            self._stale.extend(pages)
