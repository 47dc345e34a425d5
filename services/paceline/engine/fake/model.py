"""The fake model: logits that are a hash of the seed and the last ``order`` tokens.

A fake with ``quality`` below 1 is a draft model for the fake with the same seed. Its logits are blended with
independent noise, so the acceptance rate falls with the quality.
"""

import threading
from collections.abc import Sequence
from hashlib import sha256

import numpy as np
import torch
from numpy.typing import NDArray

from paceline.engine.fake.options import FakeOptions
from paceline.engine.fake.tokenizer import IM_START, TEXT_TOKENS, VOCAB_SIZE

Context = tuple[int, ...]  # the last ``order`` tokens as Python integers, or all of a shorter text

_NOT_TEXT = np.array([token not in list(TEXT_TOKENS) for token in range(VOCAB_SIZE)], np.float32)
_CACHED_LOGITS = 1 << 22
_BATCH_ROWS = 256
_NEVER = -1e4  # a logit that is never sampled, but finite because a grammar may allow only EOS


class FakeModel:
    """Computes many rows at once. Workers of different releases serve together, so the logits must never change."""

    def __init__(self, options: FakeOptions) -> None:
        self._options = options
        self._lock = threading.Lock()
        num_rows = max(_BATCH_ROWS, _CACHED_LOGITS // options.vocab_size)
        self._cache = np.empty((num_rows, options.vocab_size), np.float32)
        self._cache_rows: dict[Context, int] = {}
        self._generator = torch.Generator()
        self._noise_buffer = np.empty((_BATCH_ROWS, options.vocab_size), np.float32)
        self._noise_rows: list[torch.Tensor] = []  # views of the buffer, which cost as much to make as to fill

    def logits(self, contexts: Sequence[Context]) -> NDArray[np.float32]:
        """Return the logits [R, V] of the token after each context."""
        if len(contexts) > _BATCH_ROWS:
            starts = range(0, len(contexts), _BATCH_ROWS)
            return np.concatenate([self.logits(contexts[start : start + _BATCH_ROWS]) for start in starts])
        rows = self._cache_rows
        with self._lock:
            if len(rows) + len(contexts) > len(self._cache):
                rows.clear()
            if missing := list(set(contexts).difference(rows)):
                new_rows = range(len(rows), len(rows) + len(missing))
                self._cache[new_rows.start : new_rows.stop] = self._compute(missing)
                rows.update(zip(missing, new_rows, strict=True))
            return self._cache[[rows[context] for context in contexts]]

    def digest(self, stream: str, context: Context) -> bytes:
        return self._digests(stream, _spell([context]))

    def _compute(self, contexts: Sequence[Context]) -> NDArray[np.float32]:
        options = self._options
        spelled = _spell(contexts)
        logits = self._noise("table", spelled)
        if options.quality < 1:
            logits *= options.quality
            logits += (1 - options.quality) * self._noise("draft", spelled)
        logits *= options.spread
        if options.vocab_size == VOCAB_SIZE:  # readable, so that stop strings have something to match
            logits -= 4 * options.spread * _NOT_TEXT
            logits -= 8 * _NOT_TEXT
            logits[:, IM_START] = -np.inf
        # EOS is nearly certain after a fraction of the contexts, and impossible after the others. Greedy and sampled
        # outputs then end equally often, and a draft model predicts the end as well as its target.
        ends = options.eos > 0 and self._hashes("eos", spelled) / 2.0**64 < options.eos
        logits[:, options.eos_token_id] = np.where(ends, logits.max(axis=1) + 50, _NEVER)
        return logits

    def _noise(self, stream: str, spelled: Sequence[bytes]) -> NDArray[np.float32]:
        """Standard normal [R, V], a function of (seed, stream, context)."""
        self._noise_rows += map(torch.from_numpy, self._noise_buffer[len(self._noise_rows) : len(spelled)])
        seeded = self._generator.manual_seed
        with torch.inference_mode():
            for row, seed in zip(self._noise_rows, self._hashes(stream, spelled).tolist(), strict=False):
                row.normal_(generator=seeded(seed >> 1))
        return self._noise_buffer[: len(spelled)].copy()

    def _hashes(self, stream: str, spelled: Sequence[bytes]) -> NDArray[np.uint64]:
        """Return the first 64 bits of each digest."""
        return np.frombuffer(self._digests(stream, spelled), ">u8")[::4]

    def _digests(self, stream: str, spelled: Sequence[bytes]) -> bytes:
        """Concatenate the SHA-256 of each ``repr((seed, stream, context))``."""
        head = f"({self._options.seed}, {stream!r}, ".encode()
        return b"".join([sha256(head + tail).digest() for tail in spelled])


def _spell(contexts: Sequence[Context]) -> list[bytes]:
    return [b"%r)" % (context,) for context in contexts]
