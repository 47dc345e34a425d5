"""Remembers what was derived from the blocks of recent texts, since a conversation's next turn begins with its last."""

import hashlib
import threading
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from itertools import chain, takewhile

from paceline.common.types.images import pack_for_hash

RUN_TOKENS = 512  # are looked up together, which costs as much as deriving a block or two
MAX_RUNS = 4096


class PrefixMemo[T]:
    """Thread-safe. A hit saves time, which would reveal the text to others, so scopes share nothing."""

    def __init__(self, max_runs: int = MAX_RUNS) -> None:
        self._max_runs = max_runs
        self._runs: OrderedDict[bytes, list[T]] = OrderedDict()  # least recently used first
        self._lock = threading.Lock()

    def derive(
        self,
        scope: bytes,
        tokens: Sequence[int],
        compute_rest: Callable[[Sequence[T]], Iterable[T]],
        *,
        block_tokens: int,
        values_per_block: int = 1,
        lookahead: int = 0,
    ) -> list[T]:
        """Return the values of a text's blocks, in order.

        Args:
            scope: Identifies the cache scope, and whatever else the values depend on, including the arguments below.
            compute_rest: Given the values of some leading blocks, returns those of all others.
            lookahead: The tokens after a block on which its values depend too.
        """
        blocks_per_run = max(1, RUN_TOKENS // block_tokens)
        keys = _run_keys(scope, tokens, blocks_per_run * block_tokens, lookahead)
        with self._lock:
            known = [self._runs[key] for key in takewhile(self._runs.__contains__, keys)]
        values = list(chain.from_iterable(known))
        values += list(compute_rest(values))
        size = blocks_per_run * values_per_block
        runs = known + [values[index * size : (index + 1) * size] for index in range(len(known), len(keys))]
        with self._lock:
            for key, run in zip(reversed(keys), reversed(runs), strict=True):  # a text's end is evicted first
                self._runs[key] = run
                self._runs.move_to_end(key)
            while len(self._runs) > self._max_runs:
                self._runs.popitem(last=False)
        return values


def _run_keys(scope: bytes, tokens: Sequence[int], run_tokens: int, lookahead: int) -> list[bytes]:
    keys = [hashlib.sha256(scope).digest()]
    packed = pack_for_hash(tokens)
    width = len(packed) // max(1, len(tokens))
    for start in range(0, len(tokens) - run_tokens - lookahead + 1, run_tokens):
        run = packed[width * start : width * (start + run_tokens + lookahead)]
        keys.append(hashlib.sha256(keys[-1] + run).digest())
    return keys[1:]
