"""``sampler``'s seeded sampling for a batch of rows, without ever synchronising with the host.

No shape and no branch depends on a value on the device. The tokens equal ``sampler.sample``'s up to float rounding.
A row's token does not depend on the other rows: all reductions are maxima or integer sums, whose order is irrelevant.

Only the ``NUM_CANDIDATES`` tokens with the highest bounds enter the race, where a token's bound is its score if it held
its block's minimum exponential (see ``noise``). If any candidate does hold that minimum, its score equals its bound, so
no token outside the candidates can beat it. The holder is uniform in its block and independent of the bounds. With n_b
candidates in block b, the winner is therefore missed with probability at most

    prod(1 - n_b / BLOCK) <= exp(-NUM_CANDIDATES / BLOCK) = exp(-32) < 1.3e-14

for any logits. A miss returns the best candidate instead.
"""

import logging
import math
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from paceline.engine.sampling.noise import BLOCK, TensorNoise
from paceline.engine.sampling.sampler import Row

log = logging.getLogger(__name__)

NUM_CANDIDATES = 32 * BLOCK
MAX_PARTIAL_SORT = 1024  # a larger top-k, or top-p alone, sorts the whole vocabulary
MAX_PASS_LOGITS = 2**25  # bounds the temporary memory; larger batches take several passes
_MASS_SCALE = 2.0**40  # the fixed-point mass of the top token; int64 holds the sum for 2^22 tokens

# One row per row of logits. float64 holds all of the integers exactly, so that one copy uploads everything.
Options = NDArray[np.float64]
_ROW, _TEMPERATURE, _TOP_K, _TOP_P, _LOG_MIN_P, _SEED_LOW, _SEED_HIGH, _CHOICE, _PROMPT_LEN, _NUM_SORTED = range(10)
NUM_COLUMNS = _NUM_SORTED + 1


class DeviceSampler:
    """Samples and masks float32 logits [R, V] on their device.

    A row with NaN or without a finite logit yields an arbitrary token of the vocabulary, and affects no other row.

    Args:
        upload: Copies an array to the device without blocking.
        compile_backend: For ``torch.compile``, which ``warm_up`` runs. None is eager.
    """

    def __init__(
        self,
        vocab_size: int,
        upload: Callable[[NDArray[Any]], Tensor],
        *,
        compile_backend: str | None = None,
        max_pass_logits: int = MAX_PASS_LOGITS,
    ) -> None:
        self._vocab_size = vocab_size
        self._upload = upload
        self._max_pass_rows = max(2, max_pass_logits // vocab_size)
        self._truncate = _Compiled(_truncate, compile_backend)
        self._race = _Compiled(_race, compile_backend)
        self._bit_values = upload(1 << np.arange(8, dtype=np.uint8))
        self._masked = upload(np.array([-math.inf], dtype=np.float32))

    def encode(
        self, temperature: float, top_k: int, top_p: float, min_p: float, *, seed: int, choice: int, prompt_len: int
    ) -> tuple[float, ...]:
        """Return a request's row of ``Options``. Only ``sample_subset`` allows a temperature of 0."""
        num_sorted = sort_depth(top_k, top_p, self._vocab_size)
        top_k = min(top_k or self._vocab_size, self._vocab_size)
        log_min_p = math.log(min_p) if min_p else -math.inf
        return 0, temperature, top_k, top_p, log_min_p, seed & 0xFFFFFFFF, seed >> 32, choice, prompt_len, num_sorted

    def encode_row(self, row: Row) -> tuple[float, ...]:
        """Like ``encode``, for callers that pass output positions instead of the positions of the input tokens."""
        params = row.params
        temperature = 0.0 if params.greedy else params.temperature
        # After a prompt of one token, the two are equal.
        return self.encode(
            temperature, params.top_k, params.top_p, params.min_p, seed=params.seed, choice=row.choice, prompt_len=1
        )

    def warm_up(self, max_rows: int, on_all_ranks: Callable[[bool], bool] | None = None) -> None:
        """Run every variant at its largest size, which compiles it and reaches its peak memory. This synchronises.

        Compiled code is kept only if it samples the same tokens as eager code: inductor has miscompiled the race.

        Args:
            on_all_ranks: A collective AND, if several ranks sample the same rows. Compiled and eager code may decide a
                near-tie differently, so either all ranks keep the compiled code or none does. A later failure of that
                code is then raised, because one rank must not fall back alone.
        """
        num_rows = max(2, min(max_rows, self._max_pass_rows))
        device = self._masked.device
        logits = self._upload(np.random.default_rng(0).standard_normal((num_rows, self._vocab_size), dtype=np.float32))
        positions = torch.arange(num_rows, device=device)

        def run(top_k: int) -> Tensor:
            options = np.array([self.encode(1.0, top_k, 0.5, 0.0, seed=0, choice=0, prompt_len=1)] * num_rows)
            [(_, tokens)] = self.sample(logits, positions, np.arange(num_rows), options)
            return tokens

        def run_variants() -> Tensor:
            return torch.cat([run(top_k=0), run(top_k=5)])  # a full sort, and a partial one

        compiled = (self._truncate, self._race)
        sampled = run_variants()
        self._truncate = _Compiled(_truncate, None)
        self._race = _Compiled(_race, None)
        usable = all(function.is_compiled for function in compiled)
        if usable:
            num_different = int((run_variants() != sampled).sum())
            if num_different > 1:  # rounding may decide a near-tie
                log.warning("the compiled sampler gives wrong tokens, so it runs eagerly, which is slower")
                usable = False
        if on_all_ranks is not None:
            usable = on_all_ranks(usable)
        if usable:
            self._truncate, self._race = compiled
            for function in compiled:
                function.may_fall_back = on_all_ranks is None

    def sample(
        self, logits: Tensor, positions: Tensor, rows: NDArray[np.int64], options: Options
    ) -> list[tuple[Tensor, Tensor]]:
        """Sample the given rows, and return (rows, tokens) of each pass as int64 on the device. A row may repeat.

        Args:
            positions: int64 [R], the position of each row's input token in its sequence.
            rows: [n].
            options: [n, NUM_COLUMNS], from ``encode``. Overwritten.
        """
        options[:, _ROW] = rows
        passes = []
        for start in range(0, len(rows), self._max_pass_rows):
            part = _at_least_two(options[start : start + self._max_pass_rows])
            table = self._upload(part)
            index = table[:, _ROW].long()
            selected = self._select_truncated(logits, index, table, part[:, _NUM_SORTED])
            tokens = self._race(selected, table, positions.index_select(0, index))
            passes.append((index, tokens))
        return passes

    def _select_truncated(self, logits: Tensor, index: Tensor, table: Tensor, depths: NDArray[np.float64]) -> Tensor:
        """Return ``logits[index]`` after top-k and top-p. Each row is sorted only to the depth that it needs."""
        groups = []
        for depth in sorted(set(depths.tolist()) - {0}, reverse=True):
            (members,) = (depths == depth).nonzero()
            if len(members) == len(depths):
                return self._truncate(logits.index_select(0, index), table, int(depth))
            group = self._upload(_at_least_two(members))
            truncated = self._truncate(logits.index_select(0, index[group]), table[group], int(depth))
            groups.append((group, truncated))
        selected = logits.index_select(0, index)  # only now, so that the warm-up's peak memory is not exceeded
        for group, truncated in groups:
            selected.index_copy_(0, group, truncated)
        return selected

    def forbid(self, logits: Tensor, rows: Sequence[int], tokens: Sequence[int]) -> None:
        """Mask each (row, token) pair in place."""
        pairs = self._upload(np.array((rows, tokens), dtype=np.int64))
        logits.index_put_(pairs.unbind(), self._masked)

    def allow_only(self, logits: Tensor, rows: Sequence[int], allowed_bits: Sequence[NDArray[np.uint8]]) -> None:
        """In each of the distinct rows, mask the tokens whose bit is clear. Bits are packed in little bit order."""
        for start in range(0, len(rows), self._max_pass_rows):
            part = slice(start, start + self._max_pass_rows)
            index = self._upload(np.array(rows[part], dtype=np.int64))
            bits = self._upload(np.array(allowed_bits[part]))
            is_clear = (bits[:, :, None] & self._bit_values) == 0
            forbidden = is_clear.flatten(1)[:, : self._vocab_size]
            masked = logits.index_select(0, index).masked_fill_(forbidden, -math.inf)
            logits.index_copy_(0, index, masked)


def sort_depth(top_k: int, top_p: float, vocab_size: int) -> int:
    """Return how many of a row's highest logits must be sorted."""
    top_k = min(top_k or vocab_size, vocab_size)
    if top_k == vocab_size and top_p == 1:
        return 0
    return min(MAX_PARTIAL_SORT, vocab_size) if top_k <= MAX_PARTIAL_SORT else vocab_size


def sample_subset(
    logits: Tensor, token_ids: Tensor, table: Tensor, positions: Tensor, *, vocab_size: int, depth: int
) -> Tensor:
    """Sample from float32 logits [R, n] of the ascending ``token_ids`` [n]. It uploads nothing, so it can be captured.

    Args:
        table: ``Options`` on the device.
        depth: The largest ``sort_depth`` of the rows that are not greedy.
    """
    greedy = token_ids[logits.argmax(1)]
    if depth:
        logits = _truncate(logits, table, min(depth, len(token_ids)))
    if len(token_ids) < vocab_size:
        logits = logits.new_full((len(logits), vocab_size), -math.inf).index_copy_(1, token_ids, logits)
    return torch.where(table[:, _TEMPERATURE] > 0, _race(logits, table, positions), greedy)


def _at_least_two(rows: NDArray[Any]) -> NDArray[Any]:
    """Repeat a single row, for which torch.compile would compile again."""
    return rows.repeat(2, axis=0) if len(rows) == 1 else rows


class _Compiled:
    """A pure function of tensors with any number of rows above 1. It runs eagerly if it fails to compile."""

    def __init__(self, function: Callable[..., Tensor], backend: str | None) -> None:
        self._eager = function
        self._compiled = torch.compile(function, fullgraph=True, dynamic=False, backend=backend) if backend else None
        self._seen: set[int | None] = set()
        self.may_fall_back = True

    @property
    def is_compiled(self) -> bool:
        return self._compiled is not None

    def __call__(self, logits: Tensor, table: Tensor, argument: Tensor | int) -> Tensor:
        if self._compiled is not None:
            variant = argument if isinstance(argument, int) else None
            try:
                if variant not in self._seen:  # only the rows are dynamic: a constant V gives simpler kernels
                    self._seen.add(variant)
                    for tensor in (logits, table, argument):
                        if isinstance(tensor, Tensor):
                            torch._dynamo.maybe_mark_dynamic(tensor, 0)  # noqa: SLF001
                return self._compiled(logits, table, argument)
            except Exception as error:  # an error that is not the compiler's is raised again below
                if not self.may_fall_back:
                    raise
                log.warning("torch.compile failed, so the sampler runs eagerly, which is slower: %s", error)
                self._compiled = None
        return self._eager(logits, table, argument)


def _truncate(logits: Tensor, table: Tensor, num_sorted: int) -> Tensor:
    """Mask the tokens that top-k and top-p drop. ``num_sorted`` must cover every row's candidates; see ``truncation``.

    vLLM's kernel for this is not used: it changes algorithm with the batch size, and its cut-off is approximate.
    """
    vocab_size = logits.shape[1]
    temperature = table[:, _TEMPERATURE, None]
    top_k = table[:, _TOP_K, None].long()
    top_p = table[:, _TOP_P, None]
    top = logits.topk(num_sorted).values if num_sorted < vocab_size else logits.sort(descending=True).values

    # The mass is in fixed point, because the order of a floating-point sum would depend on the batch.
    in_top_k = torch.arange(num_sorted, device=logits.device) < top_k
    weights = torch.exp((top - top[:, :1]) / temperature.float()).nan_to_num(0.0)
    mass = torch.where(in_top_k, weights * _MASS_SCALE, 0.0).long().cumsum(1)
    required = torch.ceil(top_p * mass[:, -1:]).long()
    last_in_top_p = (mass < required).sum(1, keepdim=True)
    last = torch.where(top_p < 1, last_in_top_p, top_k - 1).clamp(max=num_sorted - 1)
    cutoff = top.gather(1, last)
    # Of the tokens that tie with the last one kept, the lowest ids stay.
    num_ties = last + 1 - (top > cutoff).sum(1, keepdim=True)
    ties = logits == cutoff
    kept_ties = ties & (ties.cumsum(1, dtype=torch.int32) <= num_ties)
    kept = (logits > cutoff) | kept_ties
    is_untruncated = table[:, _NUM_SORTED, None] == 0
    return torch.where(kept | is_untruncated, logits, -math.inf)


def _race(logits: Tensor, table: Tensor, positions: Tensor) -> Tensor:
    """Apply min-p and return the winner of each row's race, as int64 [R]. Ties go to the lowest token id."""
    num_rows, vocab_size = logits.shape
    device = logits.device
    temperature = table[:, _TEMPERATURE, None]
    key = table[:, _SEED_LOW : _SEED_HIGH + 1].T.long()
    # The output position is negative within a prompt, whose samples are discarded.
    output_positions = (positions + 1 - table[:, _PROMPT_LEN].long()).clamp(min=0)
    noise = TensorNoise(key, torch.stack((output_positions, table[:, _CHOICE].long())))
    rows = torch.arange(num_rows, device=device)[:, None]
    num_blocks = -(-vocab_size // BLOCK)
    minima, offsets = noise.block_minima(rows, torch.arange(num_blocks, device=device)[None])

    scaled = (logits - logits.amax(1, keepdim=True)) / temperature.float()
    scaled = torch.where(scaled >= table[:, _LOG_MIN_P, None].float(), scaled, -math.inf)
    log_minima = torch.log(minima).float()[:, :, None].expand(-1, -1, BLOCK).flatten(1)[:, :vocab_size]
    bounds, tokens = (scaled - log_minima).topk(min(NUM_CANDIDATES, vocab_size), sorted=False)

    blocks = tokens // BLOCK
    exponentials = noise.given_minima(rows, tokens, minima.gather(1, blocks), offsets.gather(1, blocks))
    scores = logits.gather(1, tokens).double() / temperature - torch.log(exponentials)
    scores = torch.where(bounds > -math.inf, scores, -math.inf)
    is_winner = scores == scores.amax(1, keepdim=True)
    return torch.where(is_winner, tokens, vocab_size - 1).amin(1)
