"""Requests to replay: those of a trace, or made up."""

from __future__ import annotations

import csv
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

import numpy as np
from numpy.typing import NDArray
from pydantic import Field, NonNegativeFloat

from paceline.config.base import StrictConfig
from paceline.types.errors import InvalidRequest

MAX_REQUESTS = 20_000_000
MAX_TOKENS = 1 << 20
SPREAD_S = 30.0  # over which the copies of a request arrive
_ROW = f"a time (ISO 8601 or seconds), prompt tokens and answer tokens, up to {MAX_TOKENS}"

Floats = NDArray[np.float64]
Integers = NDArray[np.int64]


class Workload(StrictConfig):
    """What is asked of the cluster."""

    trace: str = ""
    """CSV of time, prompt tokens and answer tokens, with or without a header; empty for Poisson arrivals."""
    rate: float = Field(5.0, gt=0)
    """Without a trace: requests a second."""
    prompt_tokens: int = Field(1000, ge=1, le=100_000)
    """Without a trace: on average."""
    answer_tokens: int = Field(200, ge=1, le=100_000)
    """Without a trace: on average."""
    start_s: float = Field(0.0, ge=0)
    """Of the trace, so much is left out."""
    duration_s: float | None = Field(None, gt=0)
    """By default the rest of the trace, or ten minutes."""
    scale: float = Field(1.0, gt=0)
    """So many times the requests."""
    shape: tuple[tuple[NonNegativeFloat, NonNegativeFloat], ...] = Field(((0, 1),), min_length=1)
    """Pairs of a second and how many times that; linear between them."""
    cached: float = Field(0.0, ge=0, le=1)
    """Share of every prompt that needn't be computed."""


@dataclass(frozen=True, slots=True)
class Arrivals:
    """Requests in the order of their times, [N] each; one stands for ``weights`` of its like."""

    times: Floats
    prompts: Integers
    answers: Integers
    weights: Floats
    duration_s: float

    def one_by_one(self, rng: np.random.Generator) -> Arrivals:
        """With weights of 1. Raises InvalidRequest if they are too many."""
        _require_few(self.weights.sum())
        counts = (self.weights + rng.random(len(self.times))).astype(np.int64)
        which = np.repeat(np.arange(len(counts)), counts)
        copy = np.diff(which, prepend=-1) == 0
        times = np.abs(self.times[which] + copy * rng.uniform(-SPREAD_S / 2, SPREAD_S / 2, len(which)))
        times = self.duration_s - np.abs(self.duration_s - times)
        which = which[order := np.argsort(times, kind="stable")]
        return Arrivals(times[order], self.prompts[which], self.answers[which], np.ones(len(which)), self.duration_s)


def arrivals_of(workload: Workload, rng: np.random.Generator) -> Arrivals:
    """Raises InvalidRequest for a trace that can't be read, or has no request in that time."""
    if workload.trace:
        times, prompts, answers = read_trace(Path(workload.trace))
        times = times - workload.start_s
    else:
        length_s = workload.duration_s or 600.0
        _require_few(workload.rate * length_s)
        times = np.sort(rng.uniform(0, length_s, rng.poisson(workload.rate * length_s)))
        means = workload.prompt_tokens, workload.answer_tokens
        prompts, answers = (np.ceil(rng.gamma(2, mean / 2, len(times))).astype(np.int64) for mean in means)
    duration_s = workload.duration_s or float(times.max(initial=1.0))
    kept = (times >= 0) & (times <= duration_s)
    if not kept.any():
        raise InvalidRequest("workload", expected="requests within start_s and duration_s", got=0)
    moments, factors = np.array(sorted(workload.shape)).T
    weights = workload.scale * np.interp(times[kept], moments, factors)
    return Arrivals(times[kept], prompts[kept], answers[kept], weights, duration_s)


def _require_few(requests: float) -> None:
    if requests > MAX_REQUESTS:
        hint = "fewer, with workload.scale and `fluid: true`, stand for any number"
        raise InvalidRequest("workload", expected=f"at most {MAX_REQUESTS} requests", got=int(requests), hint=hint)


def read_trace(path: Path) -> tuple[Floats, Integers, Integers]:
    """Seconds from the first request, prompt tokens, answer tokens. Raises InvalidRequest naming the line."""
    try:
        lines = path.read_text(encoding="utf-8-sig").splitlines()
    except (OSError, UnicodeError) as error:
        raise InvalidRequest(
            "workload.trace", expected="a CSV file in UTF-8", got=str(path), hint=str(error)
        ) from error
    rows, delimiter = [], max(",;\t", key="".join(lines[:1]).count)
    for number, cells in enumerate(csv.reader(lines, delimiter=delimiter), 1):
        header = number == 1 and not any(cell.strip().isdecimal() for cell in cells)
        try:
            if "".join(cells).strip() and not header:
                rows.append(_request(*map(str.strip, cells[:3])))
        except (ValueError, TypeError):
            raise InvalidRequest(f"{path.name}, line {number}", expected=_ROW, got=delimiter.join(cells)) from None
    if not rows:
        raise InvalidRequest("workload.trace", expected=f"lines of {_ROW}", got=f"none in {path}")
    times, prompts, answers = np.array(sorted(rows)).T
    return times - times[0], prompts.astype(np.int64), answers.astype(np.int64)


def _request(time: str, prompt: str, answer: str) -> tuple[float, int, int]:
    seconds = datetime.fromisoformat(time).timestamp() if ":" in time else float(time.replace(",", "."))
    if not (np.isfinite(seconds) and all(0 <= int(tokens) <= MAX_TOKENS for tokens in (prompt, answer))):
        raise ValueError(time)
    return seconds, max(1, int(prompt)), max(1, int(answer))
