"""Requests to simulate, read from a trace or generated."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import accumulate, compress
from pathlib import Path

import numpy as np
from numpy.typing import NDArray
from pydantic import Field, NonNegativeFloat

from paceline.common.config.base import StrictConfig
from paceline.common.files.traces import Trace, TraceFormat, read_trace
from paceline.common.types.errors import Described, InvalidRequest

MAX_REQUESTS = 20_000_000
SPREAD_S = 30.0  # the copies of a scaled-up request arrive within this window

Floats = NDArray[np.float64]
Integers = NDArray[np.int64]
TraceReader = Callable[[Path, TraceFormat], Trace]


class Workload(StrictConfig, TraceFormat):
    """The requests sent to the cluster."""

    trace: str = ""
    """CSV or JSON file with the time, prompt tokens and output tokens of each request. Empty means Poisson arrivals."""
    rate: float = Field(5.0, gt=0)
    """Requests per second, if there is no trace."""
    prompt_tokens: int = Field(1000, ge=1, le=100_000)
    """Mean prompt length, if there is no trace."""
    output_tokens: int = Field(200, ge=1, le=100_000)
    """Mean output length, if there is no trace."""
    start_s: float = Field(0.0, ge=0)
    """Offset into the trace at which to start."""
    duration_s: float | None = Field(None, gt=0)
    """Length of the workload. Defaults to the rest of the trace, or to ten minutes without one."""
    scale: float = Field(1.0, gt=0)
    """Multiplier of the request rate."""
    shape: tuple[tuple[NonNegativeFloat, NonNegativeFloat], ...] = Field(((0, 1),), min_length=1)
    """Pairs of a time in seconds and a further multiplier of the request rate, interpolated linearly."""
    cached: float = Field(0.0, ge=0, le=1)
    """Fraction of each prompt that hits the prefix cache, at least. A trace's `hash_ids` can add to it."""


@dataclass(frozen=True, slots=True)
class Arrivals:
    """Requests in arrival order, as [N] arrays. Entry i represents ``weights[i]`` identical requests."""

    times: Floats
    prompt_tokens: Integers
    output_tokens: Integers
    weights: Floats
    duration_s: float
    prefixes: Sequence[Sequence[int]] = ()  # a hash for each prefix of each prompt, shortest first; or none at all

    def unweighted(self, rng: np.random.Generator) -> Arrivals:
        """Expand the entries into individual requests. Raises InvalidRequest if there would be too many."""
        _check_request_count(self.weights.sum())
        counts = (self.weights + rng.random(len(self.times))).astype(np.int64)
        source = np.repeat(np.arange(len(counts)), counts)
        is_copy = np.diff(source, prepend=-1) == 0
        times = np.abs(self.times[source] + is_copy * rng.uniform(-SPREAD_S / 2, SPREAD_S / 2, len(source)))
        times = self.duration_s - np.abs(self.duration_s - times)
        copy_number = np.arange(len(source)) - np.searchsorted(source, source)
        order = np.argsort(times, kind="stable")
        source = source[order]
        prefixes = []
        if self.prefixes:  # a copy stands for another user, who shares no prefix with the original
            for index, number in zip(source.tolist(), copy_number[order].tolist(), strict=True):
                prefixes.append([prefix + number for prefix in self.prefixes[index]])
        tokens = self.prompt_tokens[source], self.output_tokens[source]
        return Arrivals(times[order], *tokens, np.ones(len(source)), self.duration_s, prefixes)


def build_arrivals(workload: Workload, rng: np.random.Generator, read: TraceReader = read_trace) -> Arrivals:
    """Raises InvalidRequest if the trace is unreadable, or has no request in the selected period."""
    block_ids: Sequence[Sequence[int]] = ()
    if workload.trace:
        file_format = TraceFormat(**workload.model_dump(include=set(TraceFormat.model_fields)))
        trace = read(Path(workload.trace), file_format)
        times, prompt_tokens, output_tokens = trace.times - workload.start_s, trace.prompt_tokens, trace.output_tokens
        block_ids = trace.block_ids
    else:
        length_s = workload.duration_s or 600.0
        _check_request_count(workload.rate * length_s)
        times = np.sort(rng.uniform(0, length_s, rng.poisson(workload.rate * length_s)))
        means = workload.prompt_tokens, workload.output_tokens
        prompt_tokens, output_tokens = (np.ceil(rng.gamma(2, mean / 2, len(times))).astype(np.int64) for mean in means)
    duration_s = workload.duration_s or float(times.max(initial=1.0))
    kept = (times >= 0) & (times <= duration_s)
    if not kept.any():
        raise InvalidRequest("workload", expected="requests within start_s and duration_s", got=Described("none"))
    shape_times, factors = np.array(sorted(workload.shape)).T
    weights = workload.scale * np.interp(times[kept], shape_times, factors)
    prefixes = [_prefix_hashes(ids) for ids in compress(block_ids, kept)]
    return Arrivals(times[kept], prompt_tokens[kept], output_tokens[kept], weights, duration_s, prefixes)


def _prefix_hashes(block_ids: Sequence[int]) -> list[int]:
    """A block can be reused only after the same earlier blocks."""
    return list(accumulate(block_ids, lambda prefix, block: hash((prefix, block)), initial=0))[1:]


def _check_request_count(requests: float) -> None:
    if requests > MAX_REQUESTS:
        hint = "for a larger load, use fewer requests with workload.scale and `fluid: true`"
        raise InvalidRequest("workload", expected=f"at most {MAX_REQUESTS} requests", got=int(requests), hint=hint)
