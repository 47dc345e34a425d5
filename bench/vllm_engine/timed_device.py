"""A simulated GPU: a queue of steps that take a fixed time each, and a model whose next token is a hash of its text."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

STEP_S = 0.008
TOKENS = range(1000, 40000)  # ordinary tokens of the demo model's tokenizer


class StepQueue:
    def __init__(self) -> None:
        self._free_at_s = 0.0

    def submit(self, now_s: float) -> float:
        """Return when the step ends. It starts as soon as the previous one has ended, without the host's help."""
        self._free_at_s = max(self._free_at_s, now_s) + STEP_S
        return self._free_at_s


class HashedText:
    """A request's text as the device knows it, which includes the tokens of steps in flight."""

    def __init__(self, tokens: Iterable[int]) -> None:
        self.tokens: list[int] = []
        self._hash = 0
        for token in tokens:
            self._append(token)

    def verify(self, drafts: Sequence[int] = ()) -> list[int]:
        """Append and return the correct drafts and one more token."""
        tokens = []
        for draft in (*drafts, None):
            self._append(TOKENS[self._hash % len(TOKENS)])
            tokens.append(self.tokens[-1])
            if draft != self.tokens[-1]:
                break
        return tokens

    def _append(self, token: int) -> None:
        self._hash = hash((self._hash, token))  # of integers, so the same in every process
        self.tokens.append(token)
