"""How much KV state lies together, for those too who only plan."""

from __future__ import annotations

PAGE = 16  # positions per page
BLOCK_BYTES = 1 << 20
"""Of KV state, at least: enough for a disk or a wire. No more, for what follows a prompt's last block is computed."""


def block_pages(page_bytes: int) -> int:
    """Pages that travel together as a block, by what one takes."""
    return -(-BLOCK_BYTES // page_bytes)
