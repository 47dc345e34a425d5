"""Sampling noise: Exp(1) variables that are a pure function of (seed, choice, stream, position, token).

Gumbel-max sampling, ``argmax(log p + gumbel)``, is the same as an exponential race, ``argmin(E / p)`` with
``gumbel = -log E``. The coordinates determine the noise, so a drafter and a target share it without exchanging
any probabilities.

The integers come from Philox 4×32-10 (Salmon et al., "Parallel random numbers: as easy as 1, 2, 3", SC 2011), checked
against Random123's known-answer tests. The exponentials are generated in two levels, so that the winner is
found without evaluating all of them:

- Level 0: tokens are grouped in blocks of ``BLOCK``. The minimum of n independent Exp(1) variables is Exp(n) and its
  index is uniform. Both are drawn per block.
- Level 1: given the minimum, the others are the minimum plus independent Exp(1) variables (memorylessness). They are
  drawn on demand.

The result is one independent Exp(1) variable per token. A uniform v is ``(word + 1/2) / 2^n`` and the
exponential is ``-log1p(-v)``, so resolution is finest at the small exponentials, which win the race. Level 0
has 53 bits, level 1 has 32. All arithmetic on integers is exact and the same on every device; floats are float64.
"""

import math
from collections.abc import Sequence
from functools import cache

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

BLOCK = 128  # tokens per block; a power of two
STREAM_TARGET = 0  # target samples; shared with the drafter in agreement mode
STREAM_DRAFT = 1  # rejection mode: sampling the draft token
STREAM_ACCEPT = 2  # rejection mode: the acceptance test
STREAM_RECOVERY = 3  # rejection mode: sampling from the residual

_MASK = 0xFFFFFFFF
_MULTIPLIERS = (0xD2511F53, 0xCD9E8D57)
_WEYL = (0x9E3779B9, 0xBB67AE85)
_ROUNDS = 10
_KEY_OFFSETS = np.outer(range(_ROUNDS), _WEYL).astype(np.uint64)


@cache
def _constants(device: torch.device) -> tuple[Tensor, Tensor]:
    return torch.tensor(_MULTIPLIERS, device=device), torch.tensor(_WEYL, device=device)


def philox(counter: Tensor, key: Tensor) -> Tensor:
    """Philox 4×32-10.

    Args:
        counter: int64 [4, …], words in 0 … 2^32 - 1.
        key: int64 [2, …], likewise; broadcasts against the counter's trailing dimensions.

    Returns:
        int64 [4, …], words in 0 … 2^32 - 1.
    """
    multipliers, weyl = _constants(counter.device)
    multipliers = multipliers.view(2, *(1,) * (counter.dim() - 1))
    weyl = weyl.view(2, *(1,) * (key.dim() - 1))
    even = counter[0::2]  # words a and c
    odd = counter[1::2]  # words b and d
    rounds = torch.arange(_ROUNDS, device=key.device).view(_ROUNDS, *(1,) * key.dim())
    round_keys = (key + rounds * weyl).bitwise_and_(_MASK)
    for round_key in round_keys:
        # A 32 × 32 bit product wraps in int64, but its 64 bits are right; the mask drops the sign extension.
        products = (even * multipliers).flip(0)
        high_words = (products >> 32).bitwise_and_(_MASK)
        even = high_words.bitwise_xor_(odd).bitwise_xor_(round_key)
        odd = products.bitwise_and_(_MASK)
    return torch.stack((even, odd), dim=1).flatten(0, 1)


def _philox_numpy(counter: NDArray[np.uint64], key: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """``philox`` in NumPy, whose operations have a fraction of torch's overhead."""
    multipliers = np.array(_MULTIPLIERS, np.uint64).reshape(2, *(1,) * (counter.ndim - 1))
    even = counter[0::2]
    odd = counter[1::2]
    round_keys = key + _KEY_OFFSETS.reshape(_ROUNDS, 2, *(1,) * (key.ndim - 1))
    for round_key in round_keys:
        products = (even * multipliers)[::-1]
        even = ((products >> 32) ^ odd ^ round_key) & _MASK
        odd = products  # its high bits are masked where it is used
    return np.array((even[0], odd[0], even[1], odd[1]), np.uint64) & np.uint64(_MASK)


def _philox_unpacked[Word: (int, Tensor)](
    counter: Sequence[Word], key: Sequence[Word], ones: int = 1
) -> tuple[Word, Word, Word, Word]:
    """``philox`` on separate words. For tensors that doubles the eager operations, but a compiler can fuse them all.

    A Python integer can hold several counters in lanes of 64 bits. ``ones`` then has a 1 in each lane.
    """
    a, b, c, d = counter
    low_key = key[0] * ones
    high_key = key[1] * ones
    mask = _MASK * ones
    low_step = _WEYL[0] * ones
    high_step = _WEYL[1] * ones
    for _ in range(_ROUNDS):
        first = a * _MULTIPLIERS[0]
        second = c * _MULTIPLIERS[1]
        a = ((second >> 32) ^ b ^ low_key) & mask
        c = ((first >> 32) ^ d ^ high_key) & mask
        b = second
        d = first
        low_key = low_key + low_step
        high_key = high_key + high_step
    return a, b & mask, c, d & mask


def target_exponentials(seed: int, choice: int, position: int, tokens: Sequence[int]) -> list[float]:
    """Return some tokens' noise in the target's stream. For a few tokens this is much faster than ``Noise``."""
    # One call of Philox serves all tokens. Each has two lanes of 64 bits: the lower for level 0, the upper for level 1.
    indices = 0
    level_0_ones = 0
    for token in reversed(tokens):
        block = token // BLOCK
        quad = token >> 2  # four tokens share a counter, and take one word each
        indices = (indices << 128) | (quad << 64) | block
        level_0_ones = (level_0_ones << 128) | 1
    level_1_ones = level_0_ones << 64
    ones = level_0_ones | level_1_ones
    tags = 2 * STREAM_TARGET * ones + level_1_ones
    counter = (indices, position * ones, choice * ones, tags)
    words = _philox_unpacked(counter, (seed & _MASK, seed >> 32), ones)

    values = []
    for index, token in enumerate(tokens):
        shift = 128 * index
        high = (words[0] >> shift) & _MASK
        low = (words[1] >> shift) & _MASK
        bits = (high << 21) | (low >> 11)
        uniform = min((bits + 0.5) * 2.0**-53, 1 - 2.0**-53)
        value = -math.log1p(-uniform) / BLOCK
        offset_of_minimum = (words[2] >> shift) % BLOCK
        if token % BLOCK != offset_of_minimum:
            own_word = (words[token & 3] >> (shift + 64)) & _MASK
            value -= math.log1p(-(own_word + 0.5) * 2.0**-32)
        values.append(value)
    return values


def dense_exponentials(coordinates: Sequence[tuple[int, int, int]], vocab_size: int) -> NDArray[np.float64]:
    """Return every token's noise in the target's stream, as [R, V] for R tuples of seed, choice and position."""
    values, _ = token_exponentials(np.array(coordinates, np.uint64), np.arange(vocab_size), vocab_size)
    return values


def token_exponentials(
    coordinates: NDArray[np.uint64], tokens: NDArray[np.int64], vocab_size: int
) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
    """Return the columns ``tokens`` of ``dense_exponentials``, and a lower bound [R] on all its columns."""
    seeds, choices, positions = coordinates.T
    num_blocks = -(-vocab_size // BLOCK)
    quads = np.flatnonzero(np.bincount(tokens >> 2))
    counter = np.empty((4, num_blocks + len(quads), len(seeds)), np.uint64)  # level 0, then level 1
    counter[0] = np.concatenate((np.arange(num_blocks), quads))[:, None]
    counter[1] = positions
    counter[2] = choices
    counter[3, :num_blocks] = 2 * STREAM_TARGET
    counter[3, num_blocks:] = 2 * STREAM_TARGET + 1
    key = np.array((seeds, seeds >> 32))[:, None]
    words = _philox_numpy(counter, key).view(np.int64)

    high, low, offsets, _ = words[:, :num_blocks]
    bits = (high << 21) | (low >> 11)
    uniforms = np.minimum((bits + 0.5) * 2.0**-53, 1 - 2.0**-53)
    minima = -np.log1p(-uniforms) / BLOCK

    own_counters = num_blocks + quads.searchsorted(tokens >> 2)
    own_words = words[tokens & 3, own_counters]
    excess = -np.log1p((own_words + 0.5) * -(2.0**-32))
    blocks = tokens // BLOCK
    holds_minimum = (offsets % BLOCK)[blocks] == (tokens % BLOCK)[:, None]
    excess[holds_minimum] = 0
    return (minima[blocks] + excess).T, minima.min(axis=0)


def _uniform32(words: Tensor) -> Tensor:
    return (words.to(torch.float64) + 0.5) * 2.0**-32


def _uniform53(high: Tensor, low: Tensor) -> Tensor:
    bits = (high << 21) | (low >> 11)
    uniforms = (bits.to(torch.float64) + 0.5) * 2.0**-53
    return uniforms.clamp_(max=1 - 2.0**-53)  # the largest would round to 1, whose exponential is infinite


class TensorNoise:
    """The noise of R rows, each with coordinates (seed, choice, position), in one stream.

    Args:
        key: int64 [2, R], the low and the high 32 bits of the seeds.
        coordinates: int64 [2, R], the output positions (0 is the first generated token) and the choice indices.
        stream: which of the request's disjoint streams; see the STREAM constants.
    """

    def __init__(self, key: Tensor, coordinates: Tensor, stream: int = STREAM_TARGET) -> None:
        self._key = key
        self._coordinates = coordinates
        self._stream = stream

    def _words(self, index: Tensor, rows: Tensor, level: int) -> Tensor:
        """Return int64 words [4, …]. ``rows`` broadcasts against ``index``, which keeps the keys small."""
        position, choice = self._coordinates[:, rows] + torch.zeros_like(index)
        tag = torch.full_like(position, 2 * self._stream + level)
        counter = (index + torch.zeros_like(position), position, choice, tag)
        if torch.compiler.is_compiling():
            return torch.stack(_philox_unpacked(counter, self._key[:, rows].unbind()))
        return self._philox(torch.stack(counter), self._key[:, rows])

    def _philox(self, counter: Tensor, key: Tensor) -> Tensor:
        return philox(counter, key)

    def uniforms(self) -> Tensor:
        """Return one 53-bit uniform in (0, 1) per row, as float64 [R]."""
        rows = torch.arange(self._coordinates.shape[1], device=self._coordinates.device)
        high, low, _, _ = self._words(torch.zeros_like(rows), rows, 0)
        return _uniform53(high, low)

    def block_minima(self, rows: Tensor, blocks: Tensor) -> tuple[Tensor, Tensor]:
        """Return each block's minimum exponential and the offset of its token (level 0).

        Args:
            rows, blocks: int64, broadcastable against each other.

        Returns:
            (float64 minima > 0, int64 offsets in 0 … BLOCK - 1), of the broadcast shape.
        """
        high, low, offset, _ = self._words(blocks, rows, 0)
        minima = -torch.log1p(-_uniform53(high, low)) / BLOCK
        return minima, offset & (BLOCK - 1)

    def exponentials(self, rows: Tensor, blocks: Tensor, minima: Tensor, offsets: Tensor) -> Tensor:
        """Return the exponentials of all tokens in the given blocks (level 1).

        Args:
            rows, blocks, minima, offsets: [n].

        Returns:
            float64 [n, BLOCK].
        """
        quads = blocks[:, None] * (BLOCK // 4) + torch.arange(BLOCK // 4, device=blocks.device)
        words = self._words(quads, rows[:, None], 1).permute(1, 2, 0).reshape(-1, BLOCK)
        above = minima[:, None] - torch.log1p(-_uniform32(words))
        return above.scatter_(1, offsets[:, None], minima[:, None])

    def at(self, rows: Tensor, tokens: Tensor) -> Tensor:
        """Return the exponential of each (row, token) pair: two int64 [n] -> float64 [n]."""
        return self.given_minima(rows, tokens, *self.block_minima(rows, tokens // BLOCK))

    def given_minima(self, rows: Tensor, tokens: Tensor, minima: Tensor, offsets: Tensor) -> Tensor:
        """Like ``at``, given the ``block_minima`` of each token's block. ``rows`` broadcasts against the others."""
        words = self._words(tokens >> 2, rows, 1)
        word = words.gather(0, (tokens & 3)[None]).squeeze(0)
        holds_minimum = (tokens & (BLOCK - 1)) == offsets
        above = minima - torch.log1p(-_uniform32(word))
        return torch.where(holds_minimum, minima, above)


class Noise(TensorNoise):
    """Noise from coordinates on the host: R unsigned 64-bit seeds, R choice indices and R output positions."""

    def __init__(
        self,
        seeds: list[int],
        choices: list[int],
        positions: list[int],
        *,
        stream: int = STREAM_TARGET,
        device: torch.device | str = "cpu",
    ) -> None:
        words = [(seed & _MASK, seed >> 32) for seed in seeds]
        key = torch.tensor(words, dtype=torch.int64, device=device).T.reshape(2, -1)
        super().__init__(key, torch.tensor([positions, choices], dtype=torch.int64, device=device), stream)

    def _philox(self, counter: Tensor, key: Tensor) -> Tensor:
        """Use NumPy on a CPU, where it is faster. ``TensorNoise`` stays in torch, for CUDA graph capture."""
        if counter.device.type != "cpu":
            return philox(counter, key)
        words = _philox_numpy(counter.numpy().view(np.uint64), key.numpy().view(np.uint64))
        return torch.from_numpy(words.view(np.int64))
