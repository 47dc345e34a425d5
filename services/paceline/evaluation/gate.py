"""Compares the report of a run with its baseline."""

from collections.abc import Iterator
from dataclasses import asdict, dataclass
from typing import Any

from paceline.evaluation.baseline import Report
from paceline.evaluation.report import CONTINUATION, MISSING, PLAIN, format_number, format_table

SCORE = "score"
_ROUNDING = 1e-9  # a drop of exactly the tolerance passes
_MAX_LISTED_PROMPTS = 20


@dataclass(frozen=True, slots=True)
class Tolerances:
    """The largest drops that pass: absolute for the score, and otherwise a fraction of the baseline's value."""

    score: float = 0.02
    acceptance: float = 0.05
    speedup: float = 0.15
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
    before, now = _figures(baseline, tolerances), _figures(current, tolerances)
    checks = []
    for (metric, variant), (value, tolerance) in before.items():
        if value is not None and (variant == PLAIN or variant in current.drafters):
            minimum = None
            if tolerance is not None and (metric == SCORE or variant != CONTINUATION):
                minimum = max(0.0, value - tolerance * (1 if metric == SCORE else value))
            checks.append(Check(metric, variant, value, now.get((metric, variant), (None, None))[0], minimum))
    return Comparison(tuple(checks), tuple(_notes(baseline, current, tolerances)))


def _figures(report: Report, tolerances: Tolerances) -> dict[tuple[str, str], tuple[float | None, float | None]]:
    """Return each value and its tolerance, by metric and variant."""
    figures: dict[tuple[str, str], tuple[float | None, float | None]] = {}
    if report.scores is not None:
        for variant, scores in report.scores.variants.items():
            figures[SCORE, variant] = scores.score, tolerances.score
    for variant, drafter in report.drafters.items():
        for metric in ("acceptance_over_drafted", "tau", "committed_per_step"):
            figures[metric, variant] = getattr(drafter.all, metric), tolerances.acceptance
        figures["speedup", variant] = drafter.all.cost.measured, tolerances.speedup
    for variant, rate in report.tokens_per_second.items():
        figures["tokens_per_second", variant] = rate, tolerances.throughput
    return figures


def _notes(baseline: Report, current: Report, tolerances: Tolerances) -> Iterator[str]:
    """Say what was not compared, and what else may explain a difference."""
    if baseline.prompts_digest is None:
        yield "The baseline is from an earlier release: only the names and sizes of its domains could be checked."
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
