"""The batch shapes for which vLLM captures full CUDA graphs. A *width* is the number of drafts of every request."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

MAX_GRAPH_ROWS = 512  # vLLM's default limit on an H100
NARROW_WIDTHS = (15, 7, 5, 3, 1, 0)
_BATCH_SIZES = (1, 2, 4, 8, 12, 16, 24, 32, 48, 64, 96, 128, 192, 256, 384)


def width_schedule(max_width: int, max_requests: int, head_depth: int = 0) -> list[tuple[int, int, int]]:
    """Return vLLM's ``num_speculative_tokens_per_batch_size``. It captures each width for smaller batches too.

    Each width needs a batch size of its own, so the schedule may end at a few requests more than will ever run.
    """
    tiers = []
    first = 1
    for width in sorted({max_width, head_depth, *(width for width in NARROW_WIDTHS if width < max_width)})[::-1]:
        last = max(first, min(max_requests, MAX_GRAPH_ROWS // (width + 1)) if width else max_requests)
        tiers.append((first, last, width))
        first = last + 1
    return tiers


def captured_batch_sizes(schedule: Sequence[tuple[int, int, int]]) -> list[int]:
    """vLLM's default gives every width the batch sizes of all widths, which makes about five times as many graphs."""
    ends = {min(last, MAX_GRAPH_ROWS) for _, last, _ in schedule}
    return sorted(ends | {size for size in _BATCH_SIZES if size < max(ends)})


def captured_widths(manager: Any) -> dict[int, int]:
    """Return the largest batch of each width that vLLM's graph manager runs in a full graph."""
    return {
        num_rows - 1: graphs[-1].num_reqs
        for (num_rows, *_), graphs in manager._decode_descs.items()  # noqa: SLF001
        if graphs[-1].cg_mode.name == "FULL"
    }


@dataclass(slots=True)
class Widths:
    max_width: int
    min_width: int = 0
    captured: Mapping[int, int] = field(default_factory=dict)
    max_padded_rows: int | None = None  # if set, batches are padded only while they would have no more rows
    batch_sizes: Sequence[int] = ()  # that are captured, ascending
    head_depths: Sequence[int] = ()  # that the head has graphs for, ascending

    def of_batch(self, num_requests: int) -> list[int]:
        """Return the widths that a batch of decodes may be padded to, ascending. If there is none, it stays ragged."""
        widths = sorted(w for w, largest in self.captured.items() if w >= self.min_width and num_requests <= largest)
        if self.max_padded_rows is None:
            return widths
        return [width for width in widths or [self.max_width] if num_requests * (width + 1) <= self.max_padded_rows]

    def graph_requests(self, num_requests: int) -> int:
        """Return the batch size of the graph that takes this many requests."""
        return next((size for size in self.batch_sizes if size >= num_requests), num_requests)
