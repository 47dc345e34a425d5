"""Extends branches by one token, where the host must see each token or reading it is free."""

from collections.abc import Sequence

from paceline.engine import isolation
from paceline.engine.chains import ChainBatch, Chains
from paceline.engine.interface import DraftStepper, PagedEngine, Slice, StepPlan
from paceline.engine.sampling.alternatives import runners_up_of
from paceline.engine.sampling.sampler import NO_TOKEN


def fast_step(stepper: DraftStepper, batch: ChainBatch) -> Chains:
    sequences = batch.filled_sequences()
    duration_s = stepper.step(sequences)
    chains = Chains.empty(batch)
    for index, sequence in enumerate(sequences):
        chains.tokens[index, 0] = sequence.sampled
        chains.confidences[index, 0] = sequence.confidence
        chains.set_runners_up(index, 0, sequence.runners_up)
    return chains._replace(duration_s=duration_s)


def engine_step(engine: PagedEngine, batch: ChainBatch, slices: Sequence[Slice]) -> tuple[Chains, dict[int, Exception]]:
    """Also return the errors, by index in the batch."""
    result = isolation.step(engine, StepPlan(0, tuple(slices)))
    chains = Chains.empty(batch)
    errors = {}
    for index, part in enumerate(result.by_slice()):
        if part.error is not None:
            errors[index] = part.error
        chains.tokens[index, 0] = token = part.samples[0] if part.error is None else NO_TOKEN
        chains.confidences[index, 0] = part.confidence or 0.0
        if batch.num_runners_up and token >= 0:
            chains.set_runners_up(index, 0, runners_up_of(part.distributions[0], token))
    return chains._replace(duration_s=result.duration_s), errors
