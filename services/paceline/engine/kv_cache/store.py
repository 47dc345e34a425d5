"""The tensors of the paged KV cache. Page 0 is padding and stays zero.

Context features are stored by slot too, so they are shared and evicted together with their page.
"""

from collections.abc import Iterable, Mapping, Sequence

import numpy as np
import torch
from torch import Tensor

from paceline.engine.kv_cache.blocks import KV
from paceline.engine.kv_cache.page_split import PageSplit
from paceline.engine.kv_cache.pages import BlockTable, KvRequest
from paceline.engine.kv_cache.shapes import LayerShape, RecurrentShape
from paceline.engine.kv_cache.sizes import PAGE
from paceline.engine.kv_cache.slot_memory import SlotMemory, lazy_zeros
from paceline.engine.kv_cache.state_store import StateStore
from paceline.engine.transfer import index_tensor


class KVStore:
    """Keys and values of all layers, allocated once. A page holds its layers contiguously, so one copy moves it.

    Args:
        widths: the context feature width of each projector, by fingerprint.
        zero_on_reuse: zero pages for each new owner; see ``zero_new_pages``.
        recurrent: the shapes of the recurrent layers, for which ``table`` must have states.
        windowed_layers: the layers that use the window pages of ``table`` instead of its KV pages.

    Attributes:
        pages: [pages + 1, page elements]; for each layer its keys [PAGE, heads * dim], then its values.
        window_pages: likewise, for the windowed layers.
        keys, values: per-layer views [pages + 1, PAGE, heads * dim]. A backend may reorder the last two dimensions.
        features: [(pages + 1) * PAGE, width] for each projector.
        states: those of the recurrent layers, if there are any.
    """

    def __init__(
        self,
        shapes: Sequence[LayerShape],
        table: BlockTable,
        *,
        dtype: torch.dtype,
        device: torch.device,
        widths: Mapping[str, int] | None = None,
        zero_on_reuse: bool = True,
        recurrent: Sequence[RecurrentShape] = (),
        windowed_layers: frozenset[int] = frozenset(),
    ) -> None:
        count = table.total + 1
        self.shapes = tuple(shapes)
        self.windowed_layers = windowed_layers
        full = {layer: shape for layer, shape in enumerate(shapes) if layer not in windowed_layers}
        self.pages, views = _allocate_pages(count, full, dtype, device)
        self.window_pages: Tensor | None = None
        if table.windows is not None:
            windowed = {layer: shapes[layer] for layer in sorted(windowed_layers)}
            self.window_pages, window_views = _allocate_pages(table.windows.capacity.pages + 1, windowed, dtype, device)
            views |= window_views
        self.keys = [views[layer][0] for layer in range(len(shapes))]
        self.values = [views[layer][1] for layer in range(len(shapes))]
        self.features = {
            name: torch.zeros(count * PAGE, width, dtype=dtype, device=device) for name, width in (widths or {}).items()
        }
        capacity = table.states and table.states.capacity
        self.states = StateStore(recurrent, capacity, dtype=dtype, device=device) if capacity else None
        self._table = table
        self._pages_to_zero: set[int] | None = set() if zero_on_reuse else None  # only atomic operations are used

    @property
    def nbytes(self) -> int:
        tensors = (self.pages, self.window_pages, *self.features.values())
        return sum(tensor.nbytes for tensor in tensors if tensor is not None)

    @property
    def checkpoint_memory(self) -> SlotMemory | None:
        if self.window_pages is not None:
            return SlotMemory(self.window_pages)
        return None if self.states is None else self.states.memory

    @property
    def page_split(self) -> PageSplit | None:
        layer_bytes = [PAGE * shape.width * self.pages.itemsize for shape in self.shapes]
        return PageSplit(layer_bytes, self.windowed_layers) if self.windowed_layers else None

    @property
    def position_bytes(self) -> int:
        """Bytes of keys and values per token."""
        return self.pages[0].nbytes // PAGE

    def reserve(self, session_id: str, max_len: int) -> bool:
        """Reserve pages for a session. This touches no tensors, so any thread may call it."""
        fresh = self._table.reserve(session_id, max_len)
        if fresh is None:
            return False
        self._queue_zeroing(fresh)
        return True

    def admit(self, request: KvRequest, salt: bytes) -> int | None:
        """Like ``reserve``, but reuses cached prefixes. Returns the number of reused tokens, or None if full."""
        admission = self._table.admit(request, salt)
        if admission is None:
            return None
        self._queue_zeroing(admission.new_pages)
        return admission.reused

    def fork(self, parent_id: str, fork_id: str, length: int, max_len: int) -> bool:
        """See ``ForkingEngine.fork``. Call it in the engine's thread."""
        new_pages = self._table.fork(parent_id, fork_id, length, max_len)
        if new_pages is None:
            return False
        self._queue_zeroing(new_pages)
        if length % PAGE:
            self.zero_new_pages()  # later, it would erase the copy
            self.pages[new_pages[0]] = self.pages[self._table.session_pages(parent_id).pages[length // PAGE]]
        return True

    def zero_new_pages(self, written: Iterable[tuple[str, int, int]] | None = None) -> None:
        """Zero the new pages that a step writes, or all of them. Call it before the step, in the engine's thread.

        ``written`` has the session id, start and end of each of its slices.
        Other pages may have been evicted while the step was starting, and their copy to a cache tier may follow it.
        Torch attention multiplies masked positions by 0, so a previous owner's inf or NaN would leak into the result.
        Newly allocated pages are never shared. Features need no zeroing, because they are never read before a write.
        """
        self._zero_new_window_pages()
        if not self._pages_to_zero:
            return
        fresh = self._pages_to_zero.copy()  # another thread may add to it
        if written is not None:
            fresh &= {
                page
                for session_id, start, end in written
                for page in self._table.session_pages(session_id).pages[start // PAGE : -(-end // PAGE)]
            }
        if fresh:
            self._pages_to_zero.difference_update(fresh)
            self.pages.index_fill_(0, index_tensor(list(fresh), self.pages.device), 0)

    @property
    def segments(self) -> dict[str, int]:
        """Bytes per page of the KV data and of each projector's features."""
        features = {name: PAGE * tensor[0].nbytes for name, tensor in self.features.items()}
        return {KV: self.pages[0].nbytes, **features}

    def read_pages(self, segment: str, pages: Sequence[int], into: memoryview) -> None:
        stored = self._segment(segment)
        destination = torch.frombuffer(into, dtype=stored.dtype).view(len(pages), -1)
        indices = torch.tensor(pages, device=stored.device)
        if stored.is_cpu:
            torch.index_select(stored, 0, indices, out=destination)
        else:
            destination.copy_(stored.index_select(0, indices))

    def write_pages(self, segment: str, pages: Sequence[int], data: memoryview) -> None:
        # These pages may have been allocated and freed since the last step. The others must not be zeroed yet, because
        # a copy of their previous content may be queued behind this write.
        if self._pages_to_zero and segment == KV:
            self._pages_to_zero.difference_update(pages)
        stored = self._segment(segment)
        source = np.frombuffer(data, np.uint8).reshape(len(pages), -1)
        if stored.is_cpu:
            destination = stored.view(torch.uint8).numpy()
            for page, content in zip(pages, source, strict=True):
                destination[page] = content
        else:
            copied = torch.from_numpy(source).view(stored.dtype)
            stored.index_copy_(0, torch.tensor(pages, device=stored.device), copied.to(stored.device))

    def _segment(self, name: str) -> Tensor:
        return self.pages if name == KV else self.features[name].view(len(self.pages), -1)

    def write(self, layer: int, slots: Tensor, key: Tensor, value: Tensor) -> None:
        """Store rows. slots: int64 [n]; key: [n, kv_heads, key_dim]; value: [n, kv_heads, value_dim]."""
        index = slots // PAGE, slots % PAGE
        self.keys[layer].index_put_(index, key.reshape(len(slots), -1))
        self.values[layer].index_put_(index, value.reshape(len(slots), -1))

    @staticmethod
    def gather(store: Tensor, pages: Tensor, *, block: int, heads: int) -> Tensor:
        """Copy ``pages`` of a layer's keys or values to float32 [blocks, heads, block, dim]."""
        by_head = store.index_select(0, pages).view(-1, block, heads, store.shape[2] // heads).transpose(1, 2)
        return torch.empty(by_head.shape, dtype=torch.float32, device=store.device).copy_(by_head)

    def _queue_zeroing(self, pages: Sequence[int]) -> None:
        if self._pages_to_zero is not None:
            self._pages_to_zero.update(pages)

    def _zero_new_window_pages(self) -> None:
        if self._table.windows is None or self.window_pages is None:
            return
        fresh = self._table.windows.take_new_pages()
        if fresh and self._pages_to_zero is not None:
            self.window_pages.index_fill_(0, index_tensor(fresh, self.pages.device), 0)


def _allocate_pages(
    count: int, shapes: Mapping[int, LayerShape], dtype: torch.dtype, device: torch.device
) -> tuple[Tensor, dict[int, list[Tensor]]]:
    """Return the pages, and the views of each layer's keys and values."""
    sizes = [PAGE * shape.kv_heads * dim for shape in shapes.values() for dim in (shape.key_dim, shape.value_dim)]
    pages = lazy_zeros((count, sum(sizes)), dtype, device)
    views = [part.view(count, PAGE, part.shape[1] // PAGE) for part in torch.split(pages, sizes, 1)]
    return pages, {layer: views[2 * index : 2 * index + 2] for index, layer in enumerate(shapes)}
