"""Tells which prefixes were seen before, and whether new ones are worth storing on their first use.

Waiting for a second use would lose every conversation's latest turn with its verifier, and storing everything would
wear out a disk with one-off prompts.
"""

from collections import OrderedDict

from paceline.verifier.tiers.chain import Chain

MAX_ALLOWANCE_TOKENS = 1 << 20
MIN_PROMPT_TOKENS = 512  # a shorter one is cheap to compute again, and is stored only on its second use
REWARD = 4  # so first uses are stored for as long as a quarter of them get a second


class Reuse:
    def __init__(self, alignment: int, max_prefixes: int, allowance_tokens: int = MAX_ALLOWANCE_TOKENS) -> None:
        self._alignment = alignment
        self._max_prefixes = max_prefixes
        self._allowance_tokens = allowance_tokens
        self._was_reused: OrderedDict[bytes, bool] = OrderedDict()  # by prefix hash, oldest first

    def record_use(self, chain: Chain) -> int:
        """Return the length of the longest prefix of a new request that was seen before."""
        ends = range(chain.end, 0, -self._alignment)
        num_seen = next((end for end in ends if chain.hash_at(end) in self._was_reused), 0)
        for end in range(num_seen, 0, -self._alignment):
            if self._was_reused.get(chain.hash_at(end), True):
                break
            self._was_reused[chain.hash_at(end)] = True
            self._allowance_tokens = min(self._allowance_tokens + REWARD * self._alignment, MAX_ALLOWANCE_TOKENS)
        return num_seen

    def record_new(self, chain: Chain, start: int) -> bool:
        """Remember a text from ``start`` on. Return whether to store that part."""
        for end in range(start + self._alignment, chain.end + 1, self._alignment):
            self._was_reused.setdefault(chain.hash_at(end), False)
        while len(self._was_reused) > self._max_prefixes:
            self._was_reused.popitem(last=False)
        if chain.ledger.opening.prompt_len < MIN_PROMPT_TOKENS:
            return False
        is_allowed = self._allowance_tokens > 0
        self._allowance_tokens = max(0, self._allowance_tokens - (chain.end - start))
        return is_allowed
