"""The bar that speculative outputs equal those of plain decoding."""

from collections.abc import Sequence
from dataclasses import dataclass

from bench.lib import stats
from bench.lib.harness import first_difference


@dataclass(slots=True)
class EqualityCheck:
    num_outputs: int = 0
    num_differing_outputs: int = 0
    num_tokens: int = 0

    def compare(self, plain: Sequence[int], speculative: Sequence[int], name: str) -> None:
        self.num_outputs += 1
        self.num_tokens += len(plain)
        if (position := first_difference(speculative, plain)) is not None:
            self.num_differing_outputs += 1
            print(f"diverges from plain decoding at position {position}: {name}", flush=True)

    def judge(self) -> bool:
        """Print and return whether all outputs were equal. Having compared no token is a failure."""
        counts = f"{self.num_differing_outputs} of {self.num_outputs} ({self.num_tokens} tokens)"
        met = self.num_tokens > 0 and not self.num_differing_outputs
        return stats.bars({f"outputs that differ from plain decoding: {counts}": met})
