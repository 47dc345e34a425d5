"""Keeps one session's failure from failing the rest of its batch."""

from collections.abc import Sequence
from dataclasses import replace

from paceline.common.runtime.threads.failure_isolation import isolate_failures
from paceline.engine.interface import PagedEngine, Slice, SliceResult, StepPlan, StepResult
from paceline.engine.sampling.sampler import NO_TOKEN


def step(engine: PagedEngine, plan: StepPlan) -> StepResult:
    """Run a step. If it raises, retry the slices in smaller batches and return an error for those that still fail.

    The other results are unaffected, because steps are batch-invariant and a retried slice rewrites the same entries.
    Raises only if the engine itself is broken: no session succeeded, and ``Engine.check`` fails too.
    """

    def run(slices: Sequence[Slice]) -> StepResult:
        if len(slices) == len(plan.slices):
            return engine.step(plan)
        spec = plan.hidden_spec if any(piece.hidden for piece in slices) else None
        return engine.step(replace(plan, slices=tuple(slices), hidden_spec=spec))

    parts = isolate_failures(run, plan.slices)
    result = parts[0][1]
    if len(parts) > 1 or not isinstance(result, StepResult):
        result = _merge(parts)
    if any(result.errors) and not any(item.samples and item.error is None for item in result.by_slice()):
        engine.check()
    return result


def _merge(parts: Sequence[tuple[Sequence[Slice], StepResult | Exception]]) -> StepResult:
    out: list[SliceResult] = []
    for slices, outcome in parts:
        if isinstance(outcome, StepResult):
            out += outcome.by_slice()
        else:
            out += [SliceResult((NO_TOKEN,) * piece.samples, error=outcome) for piece in slices]
    return StepResult.of(out, sum(outcome.duration_s for _, outcome in parts if isinstance(outcome, StepResult)))
