"""Prefix reuse in a trace: what the simulated caches hold, and what the router expects them to.

The caches never evict, and loading from them takes no time.
"""

from collections import defaultdict
from collections.abc import Container, Sequence
from itertools import takewhile

from paceline.autoscaler.capacity_simulator.scenario import Scenario
from paceline.autoscaler.capacity_simulator.workload import Arrivals
from paceline.router.placement.affinity import Affinity
from paceline.router.placement.load import Prefill


class PrefixCaches:
    def __init__(self, scenario: Scenario, arrivals: Arrivals) -> None:
        self._is_shared = scenario.shared_cache
        self._min_cached_share = scenario.workload.cached
        self._prompt_tokens: list[int] = arrivals.prompt_tokens.tolist()
        self._prefixes = arrivals.prefixes or [()] * len(arrivals.times)
        self._caches: defaultdict[str, set[int]] = defaultdict(set)
        self._affinity = Affinity()

    def expected_prefill(self, request: int) -> Prefill:
        blocks = self._affinity.cached_blocks(self._prefixes[request])
        cached = {address: self._cached_tokens(request, count) for address, count in blocks.items()}
        shared_blocks = max(blocks.values(), default=0) if self._is_shared else 0
        return Prefill(self._prompt_tokens[request], cached, self._cached_tokens(request, shared_blocks))

    def place(self, request: int, address: str) -> int:
        """Return the number of tokens that the verifier has to compute."""
        self._affinity.record_blocks(self._prefixes[request], address)
        num_blocks = _count_cached(self._prefixes[request], self._cache_of(address))
        return max(1, self._prompt_tokens[request] - self._cached_tokens(request, num_blocks))

    def store(self, request: int, address: str) -> None:
        self._cache_of(address).update(self._prefixes[request])

    def _cache_of(self, address: str) -> set[int]:
        return self._caches["" if self._is_shared else address]

    def _cached_tokens(self, request: int, num_blocks: int) -> int:
        """Traces do not state their block size, so the blocks are taken to divide the prompt evenly."""
        share = num_blocks / len(self._prefixes[request]) if num_blocks else 0.0
        return round(self._prompt_tokens[request] * max(share, self._min_cached_share))


def _count_cached(prefixes: Sequence[int], cache: Container[int]) -> int:
    return sum(1 for _ in takewhile(cache.__contains__, prefixes))
