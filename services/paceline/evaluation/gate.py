"""Compares the report of a run with its baseline.

A figure regresses if it has dropped by more than its tolerance plus what noise can explain. The noise of a speed is
the spread between the two runs' turns, which had the same prompts.
"""

import math
import statistics
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from paceline.evaluation.baseline import Report
from paceline.evaluation.paired import MIN_TURNS, margin, outliers
from paceline.evaluation.report import PLAIN
from paceline.evaluation.tables import MISSING, format_number, format_table

SCORE, SPEEDUP = "score", "speedup"
CONFIDENCE = 0.998  # two-sided, so noise alone fails one check in a thousand
_NOTABLE_DROP = 0.2  # the gate says so if noise could hide a drop of this size
_ROUNDING = 1e-9  # a drop of exactly the tolerance passes
_MAX_LISTED_PROMPTS = 20


@dataclass(frozen=True, slots=True)
class Tolerances:
    """The largest drops that pass: absolute for the score, and otherwise a fraction of the baseline's value."""

    score: float = 0.02
    acceptance: float | None = None  # a faster drafter can have less, and an adaptive length makes it unstable
    speedup: float = 0.05
    throughput: float | None = None  # depends on the machine and its load, so by default it is only shown


@dataclass(frozen=True, slots=True)
class Check:
    """One figure of one variant in both runs. The field names are JSON keys."""

    metric: str
    variant: str
    baseline: float
    current: float | None
    minimum: float | None  # None if the figure is only shown

    @property
    def regressed(self) -> bool:
        """A figure that can no longer be measured counts as 0, as when a drafter has stopped drafting."""
        return self.minimum is not None and (self.current or 0.0) < self.minimum - _ROUNDING


@dataclass(frozen=True, slots=True)
class Comparison:
    """The result of the gate. A run that could not be compared has a ``skip_reason``, and does not pass."""

    checks: tuple[Check, ...] = ()
    notes: tuple[str, ...] = ()
    skip_reason: str = ""

    @property
    def regressions(self) -> list[Check]:
        return [check for check in self.checks if check.regressed]

    @property
    def passed(self) -> bool:
        return not self.skip_reason and not self.regressions

    def text(self, *, markdown: bool) -> str:
        if self.skip_reason:
            return f"Not compared with the baseline, because {self.skip_reason}."
        rows = [["against the baseline", "baseline", "now", "minimum", "result"]]
        for check in self.checks:
            values = (format_number(value, 3) for value in (check.baseline, check.current, check.minimum))
            result = MISSING if check.minimum is None else "REGRESSED" if check.regressed else "ok"
            rows.append([f"{check.variant} {check.metric}", *values, result])
        num_checks = sum(check.minimum is not None for check in self.checks)
        verdict = f"Gate {'passed' if self.passed else 'failed'}: {len(self.regressions)} of {num_checks} checks"
        return "\n\n".join([format_table(rows, markdown=markdown), *self.notes, f"{verdict} regressed."])

    def record(self) -> dict[str, Any]:
        return {
            "passed": self.passed,
            "not_compared": self.skip_reason or None,
            "checks": [asdict(check) | {"regressed": check.regressed} for check in self.checks],
            "notes": self.notes,
        }


def compare(baseline: Report, current: Report, tolerances: Tolerances) -> Comparison:
    """Compare every figure that the baseline has, for the variants that both runs have."""
    if current.interrupted:
        return Comparison(skip_reason="the run was interrupted")
    if current.scores is not None and current.scores.errors:
        return Comparison(skip_reason="the scorer failed")
    variants = [PLAIN, *(variant for variant in baseline.drafters if variant in current.drafters)]
    checks = (
        *_score_checks(baseline, current, variants, tolerances.score),
        *_speed_checks(baseline, current, variants, tolerances),
        *_acceptance_checks(baseline, current, variants[1:], tolerances.acceptance),
    )
    return Comparison(checks, (*_notes(baseline, current, tolerances), *_noise_notes(checks, tolerances)))


def _score_checks(baseline: Report, current: Report, variants: Sequence[str], tolerance: float) -> Iterator[Check]:
    if baseline.scores is None or current.scores is None:
        return
    # The baseline's variants are repetitions: their answers differ only by rounding or sampling, and mostly not at all.
    by_prompt = zip(*(scores.by_prompt for scores in baseline.scores.variants.values()), strict=False)
    repetitions = [scores for row in by_prompt if len(scores := [one for one in row if one is not None]) > 1]
    standard_error = math.sqrt(2 * sum(map(statistics.variance, repetitions))) / max(1, len(repetitions))
    noise = statistics.NormalDist().inv_cdf((1 + CONFIDENCE) / 2) * standard_error
    for variant in variants:
        before, now = baseline.scores.variants.get(variant), current.scores.variants[variant]
        if before is not None and before.score is not None:
            yield Check(SCORE, variant, before.score, now.score, max(0.0, before.score - tolerance - noise))


def _speed_checks(
    baseline: Report, current: Report, variants: Sequence[str], tolerances: Tolerances
) -> Iterator[Check]:
    is_paired = _is_paired(baseline, current)
    for variant in variants[1:]:
        before, now = (report.drafters[variant].all.cost.measured for report in (baseline, current))
        if before and now and is_paired:
            yield _speedup_check(baseline, current, variant, tolerances.speedup)
        elif before is not None:
            yield Check(SPEEDUP, variant, before, now, None)
    for variant in variants:
        if (rate := baseline.tokens_per_second.get(variant)) is not None:
            noise = margin([current.timings(variant)], [baseline.timings(variant)], CONFIDENCE) if is_paired else None
            minimum = None if tolerances.throughput is None else rate * (1 - tolerances.throughput) / (noise or 1)
            yield Check("tokens_per_second", variant, rate, current.tokens_per_second.get(variant), minimum)


def _speedup_check(baseline: Report, current: Report, variant: str, tolerance: float) -> Check:
    """Outliers are left out of both runs, since one stall could fail the gate or hide any drop in its noise."""
    series = [report.timings(name) for report in (baseline, current) for name in (PLAIN, variant)]
    left_out = outliers((series[3], series[0]), (series[2], series[1]))
    old_plain, old, new_plain, new = (timings.without(left_out) for timings in series)
    before, now = old.rate / old_plain.rate, new.rate / new_plain.rate
    noise = margin((new, old_plain), (new_plain, old), CONFIDENCE)
    return Check(SPEEDUP, variant, before, now, before * (1 - tolerance) / noise if noise else None)


def _is_paired(baseline: Report, current: Report) -> bool:
    counts = [len(report.turns[PLAIN].tokens) if report.turns else 0 for report in (baseline, current)]
    return counts[0] == counts[1] >= MIN_TURNS


def _acceptance_checks(
    baseline: Report, current: Report, drafters: Sequence[str], tolerance: float | None
) -> Iterator[Check]:
    if tolerance is None:
        return
    for variant in drafters:
        for metric in ("acceptance_over_drafted", "tau", "committed_per_step"):
            before, now = (getattr(report.drafters[variant].all, metric) for report in (baseline, current))
            if before is not None:
                yield Check(metric, variant, before, now, before * (1 - tolerance))


def _noise_notes(checks: Sequence[Check], tolerances: Tolerances) -> Iterator[str]:
    for check in checks:
        if check.metric == SPEEDUP and check.minimum and check.baseline:
            drop = 1 - check.minimum / check.baseline
            if drop > _NOTABLE_DROP > tolerances.speedup:
                yield (
                    f"The times of {check.variant} vary so much that a drop of up to {drop:.0%} passes. "
                    "Use more prompts or a quieter machine."
                )


def _notes(baseline: Report, current: Report, tolerances: Tolerances) -> Iterator[str]:
    """Say what was not compared, and what else may explain a difference."""
    if baseline.prompts_digest is None:
        yield "The baseline is from an earlier release: only the names and sizes of its domains could be checked."
    if not baseline.turns:
        yield "The speed-up was not judged, because an earlier release measured the baseline's in another way."
    elif not _is_paired(baseline, current):
        yield f"The speed-up was not judged, because that takes at least {MIN_TURNS} turns. Use more prompts."
    if baseline.scores is None and current.scores is not None:
        yield "The baseline has no scores, so scores were not compared."
    if not baseline.tokens_per_second and tolerances.throughput is not None:
        yield "The baseline has no tokens per second, so they were not compared."
    if unpaired := sorted(baseline.drafters.keys() ^ current.drafters.keys()):
        yield f"Drafters that are in only one of the runs were not compared: {', '.join(unpaired)}."
    if baseline.model != current.model:
        yield f"The model was {baseline.model} and is now {current.model}."
    elif baseline.numerics_class != current.numerics_class:
        yield "The numerics class has changed, so the text may differ from the baseline's."
    if lower := _prompts_with_lower_scores(baseline, current):
        more = f" and {len(lower) - _MAX_LISTED_PROMPTS} more" if len(lower) > _MAX_LISTED_PROMPTS else ""
        yield f"Prompts that score lower, counted from 1: {', '.join(map(str, lower[:_MAX_LISTED_PROMPTS]))}{more}."


def _prompts_with_lower_scores(baseline: Report, current: Report) -> list[int]:
    if baseline.scores is None or current.scores is None:
        return []
    before, now = baseline.scores.variants, current.scores.variants
    lower = {
        number
        for variant in before.keys() & now.keys()
        for number, (old, new) in enumerate(zip(before[variant].by_prompt, now[variant].by_prompt, strict=False), 1)
        if (new or 0) < (old or 0)
    }
    return sorted(lower)
