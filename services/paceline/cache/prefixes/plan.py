"""Capacity estimates for a prefix cache on disk."""

from dataclasses import dataclass

INDEX_ENTRY_BYTES = 128
INDEX_SOURCE = f"{INDEX_ENTRY_BYTES} bytes per block including Redis overhead, an upper bound on MEMORY USAGE"

RECOVERY_RECORD_S = 14 * (4 << 20) / 1e12  # from bench/results/segments.txt
RECOVERY_SOURCE = "14 s per TB of 4 MiB records, reading one page per record (python -m bench segments)"


@dataclass(frozen=True, slots=True)
class CachePlan:
    """The KV cache for ``tokens`` tokens, spread evenly over one folder per node."""

    token_bytes: int
    block_tokens: int
    tokens: int
    nodes: int = 1

    @property
    def block_bytes(self) -> int:
        return self.block_tokens * self.token_bytes

    @property
    def blocks(self) -> int:
        """The number of blocks, and so of records, across all nodes."""
        return -(-self.tokens // self.block_tokens)

    @property
    def total_bytes(self) -> int:
        return self.blocks * self.block_bytes

    @property
    def node_bytes(self) -> int:
        return -(-self.blocks // self.nodes) * self.block_bytes

    @property
    def index_bytes(self) -> int:
        """An upper bound on the Redis memory that the index needs."""
        return self.blocks * INDEX_ENTRY_BYTES

    @property
    def index_bytes_per_tb(self) -> float:
        return 1e12 / self.block_bytes * INDEX_ENTRY_BYTES

    @property
    def recovery_s(self) -> float:
        """The time a starting node needs to scan its folder. Records already scanned are served meanwhile."""
        return self.blocks / self.nodes * RECOVERY_RECORD_S

    def bandwidth(self, tokens_per_s: float) -> float:
        """Return the break-even read rate in bytes per second. A slower tier is skipped in favour of prefill."""
        return tokens_per_s * self.token_bytes
