"""A step of many sessions, of which the one that breaks it breaks it for itself alone."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from paceline.engine.interface import Engine, Slice, SliceResult, StepPlan, StepResult
from paceline.runtime.failure_isolation import isolate_failures
from paceline.sampling.sampler import NO_TOKEN


def step(engine: Engine, plan: StepPlan) -> StepResult:
    """Run a step. Where the engine raises, the sessions are run apart, and those it raises with have an error.

    The others' results have the bits they would have had without them: no row minds another, and a slice that is run
    again writes what it wrote before.

    Raises:
        Whatever the engine raises, if it is the engine that is broken: no session fared better, nor does a row that is
        no session's.
    """

    def some(slices: Sequence[Slice]) -> StepResult:
        if len(slices) == len(plan.slices):
            return engine.step(plan)
        wanted = plan.wanted if any(piece.hidden for piece in slices) else None
        return engine.step(replace(plan, slices=tuple(slices), wanted=wanted))

    parts = isolate_failures(some, plan.slices)
    result = parts[0][1]
    if len(parts) > 1 or not isinstance(result, StepResult):
        result = _joined(parts)
    if any(result.errors) and not any(each.samples and each.error is None for each in result.by_slice()):
        engine.check()
    return result


def _joined(parts: Sequence[tuple[Sequence[Slice], StepResult | Exception]]) -> StepResult:
    """The parts of one step as if they had been run together."""
    out: list[SliceResult] = []
    for slices, found in parts:
        if isinstance(found, StepResult):
            out += found.by_slice()
        else:
            out += [SliceResult((NO_TOKEN,) * piece.samples, error=found) for piece in slices]
    return StepResult(
        samples=tuple(each.samples for each in out),
        duration_s=sum(found.duration_s for _, found in parts if isinstance(found, StepResult)),
        scores=tuple(each.scores for each in out),
        distributions=tuple(each.distributions for each in out),
        relaxed=tuple(each.relaxed for each in out),
        hidden=tuple(each.hidden for each in out),
        errors=tuple(each.error for each in out),
        confidences=tuple(each.confidence for each in out),
    )
