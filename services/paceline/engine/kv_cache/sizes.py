"""KV page and block sizes. Has no dependencies, so that the CLI can import it."""

PAGE = 16  # tokens per page
MAX_DRAFTS = 64  # of a round
# Minimum KV bytes per block. Enough for efficient disk and network transfers, and no more, because the tokens after a
# prompt's last full block are recomputed.
BLOCK_BYTES = 1 << 20


def block_pages(page_bytes: int) -> int:
    return -(-BLOCK_BYTES // page_bytes)


def count_pages(tokens: int) -> int:
    return -(-tokens // PAGE)
