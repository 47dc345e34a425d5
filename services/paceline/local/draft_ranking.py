"""Ranks draft models for a target on a CPU by their estimated gain for one request, without loading anything.

A step reads the weights once and multiplies them by each row, so its time follows from a model's size. The rates were
fitted on two AVX2 cores. The ranking uses them everywhere, so that replicas on different nodes choose alike.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass

from paceline.common.runtime.machine.cores import useful_threads
from paceline.engine.loader.checkpoint.adapter import DRAFT_TOKENS
from paceline.engine.loader.footprint import Footprint
from paceline.local.catalogue import DraftKind

MIN_GAIN = 1.2  # less is within the error of the estimate
_LARGER_DRAFT_MARGIN = 1.1  # a larger draft also takes longer to download, load and prefill
# Measured on SmolLM models: the untuned general draft on sampled reasoning, and the others on greedy answers.
_ACCEPTANCE: dict[DraftKind, float] = {"sibling": 0.78, "general": 0.55, "self": 0.9}
_MAX_DRAFT_TOKENS = 7
_PROMPT_SHARE = 0.75  # uncached prompt tokens per output token, in a chat with a system prompt

_THREAD_BYTES_PER_S = 15.5e9
_DESKTOP_BYTES_PER_S = 80e9  # where more threads no longer read faster from two memory channels
_SERVER_BYTES_PER_S_PER_CORE = 4e9  # assumed: a server has a memory channel for every six to eight cores
_THREAD_FLOAT_PRODUCTS_PER_S = 43e9
_THREAD_INTEGER_PRODUCTS_PER_S = 75e9
_BFLOAT16_ARITHMETIC = 4.0  # times those; from prefills on AMD Zen 5, which gave 4.1 for integers and 5.7 for floats
_MAX_QUANTISED_BYTES = 1.5  # per weight
_EXPOSED_SHARE = 0.15  # of a further row's arithmetic; the rest overlaps with reading the weights
_LAYER_S = 70e-6
_ROUND_TRIP_S = 0.0025  # from the router to a worker and back


@dataclass(frozen=True, slots=True)
class DraftOption:
    model: str  # as --draft-model takes it
    kind: DraftKind
    size: Footprint
    accepted_length: float | None = None  # as an adapter records it, if it was measured for this target

    @property
    def acceptance(self) -> float:
        """The probability that a draft token is accepted if those before it are."""
        measured = self.accepted_length
        if measured is None:
            return _ACCEPTANCE[self.kind]
        rates = (percent / 100 for percent in range(100))
        return min(rates, key=lambda rate: abs(tokens_per_round(rate, DRAFT_TOKENS) - measured))


@dataclass(frozen=True, slots=True)
class RankedDraft:
    option: DraftOption
    step_share: float  # its step time divided by the target's
    gain: float  # decoding speed divided by that of plain decoding
    request_gain: float  # the same for a whole chat request, whose prefill gains nothing


def used_share(size: Footprint, rows: float) -> float:
    """Each row of a mixture of experts chooses its own experts, so there more rows read more weights."""
    return float(1 - size.expert_share * (1 - size.active_expert_share) ** rows)


def arithmetic_speed(flags: Collection[str]) -> float:
    """Return a processor's speed of matrix multiplication, as a multiple of its speed with AVX2 alone.

    One factor covers floats and integers, because every processor with bfloat16 instructions also has VNNI.
    """
    return _BFLOAT16_ARITHMETIC if "avx512_bf16" in flags else 1.0


def _row_seconds(size: Footprint, threads: int, speed: float) -> float:
    """Return the time of one row's arithmetic."""
    is_quantised = size.weights < _MAX_QUANTISED_BYTES * size.parameters
    products_per_s = _THREAD_INTEGER_PRODUCTS_PER_S if is_quantised else _THREAD_FLOAT_PRODUCTS_PER_S
    return size.parameters * used_share(size, 1) / (_busy_threads(size, threads) * products_per_s * speed)


def _busy_threads(size: Footprint, threads: int) -> int:
    return min(threads, useful_threads(size.parameters))


def step_seconds(size: Footprint, threads: int, rows: int = 1, speed: float = 1.0) -> float:
    machine_bytes_per_s = max(_DESKTOP_BYTES_PER_S, threads * _SERVER_BYTES_PER_S_PER_CORE)
    bytes_per_s = min(_busy_threads(size, threads) * _THREAD_BYTES_PER_S, machine_bytes_per_s)
    read_s = size.weights * used_share(size, rows) / bytes_per_s
    row_s = _row_seconds(size, threads, speed)
    memory_bound_s = read_s + _EXPOSED_SHARE * (rows - 1) * row_s
    return size.layers * _LAYER_S + max(memory_bound_s, rows * row_s)


def rank_drafts(
    target: Footprint, options: Iterable[DraftOption], *, target_threads: int, draft_threads: int
) -> list[RankedDraft]:
    """Return the options that are worth running, in order of preference."""
    estimates = (
        estimate(target, option, target_threads=target_threads, draft_threads=draft_threads) for option in options
    )
    remaining = [item for item in estimates if item.gain >= MIN_GAIN]
    ranked = []
    while remaining:
        best_gain = max(item.gain for item in remaining)
        close = (item for item in remaining if item.gain * _LARGER_DRAFT_MARGIN >= best_gain)
        ranked.append(min(close, key=lambda item: item.option.size.weights))
        remaining.remove(ranked[-1])
    return ranked


def tokens_per_round(acceptance: float, num_draft_tokens: int) -> float:
    return sum(acceptance**position for position in range(num_draft_tokens + 1))


def free_drafter_gain(target: Footprint, threads: int, acceptance: float) -> float:
    """Return the most that any drafter with this acceptance rate can gain, which is if its steps take no time."""
    return _best_tokens_per_s(target, threads, acceptance, 0.0) * (step_seconds(target, threads) + _ROUND_TRIP_S)


def _best_tokens_per_s(
    target: Footprint, threads: int, acceptance: float, draft_step_s: float, speed: float = 1.0
) -> float:
    def tokens_per_s(num_draft_tokens: int) -> float:
        verify_s = step_seconds(target, threads, 1 + num_draft_tokens, speed)
        round_s = num_draft_tokens * draft_step_s + verify_s + 2 * _ROUND_TRIP_S
        return tokens_per_round(acceptance, num_draft_tokens) / round_s

    return max(map(tokens_per_s, range(1, _MAX_DRAFT_TOKENS + 1)))


def estimate(
    target: Footprint, option: DraftOption, *, target_threads: int, draft_threads: int, speed: float = 1.0
) -> RankedDraft:
    """``speed`` is from ``arithmetic_speed``."""
    plain_s = step_seconds(target, target_threads, speed=speed)
    draft_s = step_seconds(option.size, draft_threads, speed=speed)
    best = _best_tokens_per_s(target, target_threads, option.acceptance, draft_s, speed)
    plain_token_s = plain_s + _ROUND_TRIP_S
    prefill_s = _PROMPT_SHARE * _row_seconds(target, target_threads, speed)
    draft_prefill_s = _PROMPT_SHARE * _row_seconds(option.size, draft_threads, speed)
    request_gain = (prefill_s + plain_token_s) / (prefill_s + draft_prefill_s + 1 / best)
    return RankedDraft(option, draft_s / plain_s, best * plain_token_s, request_gain)
