"""Size estimates for a target cache."""

from dataclasses import dataclass

from paceline.cache.targets.layout import CHECKSUM_RECORD, INDEX_RECORD, SampleShape
from paceline.cache.targets.writer import SHARD_BYTES

DEEPSPEC_LAYERS = 5  # target layers that DeepSpec's configs capture, in addition to the final hidden states
DEEPSPEC_TOKENS = 1_237_000_000
"""Tokens in DeepSpec's default data (regenerated completions, truncated at 4,096 tokens). Derived from its README's
"roughly 38 TB" for Qwen/Qwen3-4B, at 30,726 bytes per token."""
DEEPSPEC_SOURCE = (
    "DeepSpec's default data, estimated from the “roughly 38 TB” that its README (github.com/deepseek-ai/DeepSpec) "
    "reports for Qwen/Qwen3-4B"
)


@dataclass(frozen=True, slots=True)
class DatasetPlan:
    shape: SampleShape
    tokens: int
    samples: int = 0  # 0 if unknown; per-sample metadata is negligible
    shard_bytes: int = SHARD_BYTES

    @property
    def data_bytes(self) -> int:
        return self.tokens * self.shape.token_bytes

    @property
    def total_bytes(self) -> int:
        """Shards plus index and checksum records, which the journals store a second time."""
        return self.data_bytes + 2 * self.samples * (INDEX_RECORD.itemsize + CHECKSUM_RECORD.itemsize)

    @property
    def shards(self) -> int:
        """A lower bound, assuming one writer."""
        return max(1, -(-self.data_bytes // self.shard_bytes))
