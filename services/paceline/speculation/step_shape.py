"""Chooses a round engine's rows of drafts and its head's depth, for the most tokens per second.

A full CUDA graph needs the same number of drafts, the *width*, for every request, so shorter drafts are padded. A
*ragged* step gives each request only the rows that pay, but leaves those graphs. A head's *depth* is the number of
tokens that it drafts for the next step.
"""

import math
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from paceline.common.types.moving_average import Ema
from paceline.common.types.params import MAX_DRAFT_TOKENS
from paceline.speculation.cost import CostCurve

EXTRA_WEIGHT = 0.1  # of the latest step
SLOPE_DECAY = 0.995  # per step
SLOPE_PRIOR = 50.0  # squared changes of width, for which the profile's own slope counts
OFFSET_WEIGHT = 0.05  # of the latest change of width
OFFSET_DECAY = 0.999  # per step, so that a width that seemed slow is tried again
MAX_SLOWDOWN = 2.0  # a step that took longer than this multiple of its estimate was stalled


class RowOffer(NamedTuple):
    """One request's drafts for a step."""

    num_tokens: int
    survival: tuple[float, ...] = ()  # each one's chance to be accepted with all before it; empty if they are required


class StepProfile(NamedTuple):
    """Timings with short contexts."""

    points: tuple[tuple[int, float], ...] = ()  # (rows, seconds per step), by ascending rows
    head_share: float = 0.0  # of a step with one row, for each of the head's tokens after the first
    ragged_s: float = math.inf  # added by leaving the full graphs


class StepShape(NamedTuple):
    num_requests: int
    num_rows: int  # with those of the requests that fill the graph
    is_ragged: bool

    @property
    def width(self) -> float:
        return min(self.num_rows / self.num_requests - 1, MAX_DRAFT_TOKENS)


class StepPrices:
    """A step's time is its profile's, plus the time of long contexts, which is learned while serving.

    That time is mostly spent reading the KV cache, whatever the width. What a wider step adds to it is learned from
    consecutive steps that differ only in width: a common slope, and an offset for each captured width, since an
    attention kernel may change its method at some width.
    """

    def __init__(self, profile: StepProfile) -> None:
        self.profile = profile
        self._curve = CostCurve(profile.points or ((1, 1.0),))
        self._extra_s = Ema(EXTRA_WEIGHT, 0.0)
        self._products = 0.0  # of changes in width and in time
        self._squares = 0.0  # of changes in width
        self._offsets_s: dict[float, float] = {}  # by width
        self._previous = StepShape(0, 0, is_ragged=True), 0.0  # with the time that the profile does not explain

    def observe(self, shape: StepShape, head_depth: int, seconds: float) -> None:
        """Record a step without prefills, which followed a head's drafts of this depth."""
        if not self.profile.points:
            return
        known_s = self._curve.seconds(shape.num_rows) + self._head_s(head_depth) + self._ragged_s(shape.is_ragged)
        rest_s = min(seconds, MAX_SLOWDOWN * (known_s + self._extra_s.get(0.0) + self._wider_s(shape))) - known_s
        (last, last_rest_s), self._previous = self._previous, (shape, rest_s)
        if last.num_requests == shape.num_requests:
            self._learn_widths(last, shape, rest_s - last_rest_s)
        self._extra_s.add(rest_s - self._wider_s(shape))

    def seconds(self, shape: StepShape, head_depth: int) -> float:
        """Estimate the time from one step's tokens to the next's."""
        return self._target_s(shape) + self._head_s(head_depth) + self._ragged_s(shape.is_ragged)

    def head_depth(self, depths: Sequence[int], survival: Sequence[float], num_requests: int, usage: float) -> int:
        """Choose among ascending depths, if this share of the requests is expected to verify the head's drafts."""

        def tokens_per_s(depth: int) -> float:
            step_s = self._step_s(num_requests, num_requests * (depth + 1))
            return (1 + sum(survival[:depth])) / (step_s + self._head_s(depth) / max(usage, 1e-3))

        return max(depths, key=tokens_per_s)

    def widths(
        self, offers: Sequence[RowOffer], captured: Sequence[int], graph_requests: int = 0, head_depth: int = 0
    ) -> list[int]:
        """Return each request's rows of drafts and fillers.

        Args:
            captured: The ascending widths that full graphs take. Without any, the step is ragged.
            graph_requests: How many requests such a graph runs, if that is more than there are.
        """
        counts = Counter(offers)  # most requests share their head's offer
        longest = max(offer.num_tokens for offer in counts)
        if not longest:
            return [captured[0] if captured else 0] * len(offers)
        survival = np.zeros((len(counts), longest))
        for row, offer in zip(survival, counts, strict=True):
            row[: len(offer.survival)] = offer.survival
        required = [0 if offer.survival else offer.num_tokens for offer in counts]
        weights = np.array(list(counts.values()))
        num_requests = len(offers)
        num_certain = num_requests + int(weights @ required)  # tokens, and also rows
        head_s = self._head_s(head_depth)

        best_width = None
        best_rate = 0.0
        accepted = [0.0, *(weights @ survival).cumsum().tolist()]  # by width
        for width in [width for width in captured if width >= max(required)] or captured[-1:]:
            step_s = self._step_s(num_requests, max(num_requests, graph_requests) * (width + 1)) + head_s
            if (rate := (num_certain + accepted[min(width, longest)]) / step_s) > best_rate:
                best_width = width
                best_rate = rate
        if best_width is not None and (len(counts) == 1 or math.isinf(self.profile.ragged_s)):
            return [best_width] * num_requests

        order = np.argsort(-survival, axis=None, kind="stable")
        chances = survival.ravel()[order]
        repeats = weights[order // longest]
        rows = num_certain + np.concatenate(([0], repeats.cumsum()))
        tokens = num_certain + np.concatenate(([0.0], (chances * repeats).cumsum()))
        learned_s = self._extra_s.get(0.0) + self._width_s * (rows / num_requests - 1)
        steps_s = np.interp(rows, *self._curve.points(rows[-1])) + learned_s
        rates = tokens / (np.maximum(steps_s, self._shortest_s) + head_s + self._ragged_s(is_ragged=bool(captured)))
        num_taken = int(rates.argmax())
        if best_width is not None and rates[num_taken] <= best_rate:
            return [best_width] * num_requests
        lengths = np.bincount(order[:num_taken] // longest, minlength=len(counts)) + required
        by_offer = dict(zip(counts, lengths.tolist(), strict=True))
        return [by_offer[offer] for offer in offers]

    def _learn_widths(self, earlier: StepShape, later: StepShape, longer_s: float) -> None:
        self._offsets_s = {width: OFFSET_DECAY * offset_s for width, offset_s in self._offsets_s.items()}
        if earlier.num_rows != later.num_rows and not (earlier.is_ragged or later.is_ragged):
            error_s = longer_s - self._wider_s(later) + self._wider_s(earlier)
            for shape, sign in ((later, 1), (earlier, -1)):
                self._offsets_s[shape.width] = self._offsets_s.get(shape.width, 0.0) + sign * OFFSET_WEIGHT * error_s
        change = later.width - earlier.width
        self._products = SLOPE_DECAY * self._products + change * longer_s
        self._squares = SLOPE_DECAY * self._squares + change**2

    def _wider_s(self, shape: StepShape) -> float:
        return self._width_s * shape.width + (0.0 if shape.is_ragged else self._offsets_s.get(shape.width, 0.0))

    def _step_s(self, num_requests: int, num_rows: int) -> float:
        return self._target_s(StepShape(num_requests, num_rows, is_ragged=False))

    def _target_s(self, shape: StepShape) -> float:
        return max(
            self._shortest_s, self._curve.seconds(shape.num_rows) + self._extra_s.get(0.0) + self._wider_s(shape)
        )

    def _head_s(self, depth: int) -> float:
        """The head always runs once, for its KV cache. It reads long contexts too."""
        return max(0, depth - 1) * self.profile.head_share * self._step_s(1, 1)

    def _ragged_s(self, is_ragged: bool) -> float:
        return self.profile.ragged_s if is_ragged and not math.isinf(self.profile.ragged_s) else 0.0

    @property
    def _width_s(self) -> float:
        return max(0.0, self._products / (self._squares + SLOPE_PRIOR))

    @property
    def _shortest_s(self) -> float:
        """The profile includes host time that overlaps in serving, so the learned time may be negative."""
        return self._curve.seconds(1) / 4
