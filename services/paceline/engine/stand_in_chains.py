"""The ``ChainStepper`` of the fake and replay engines, which stand in for a GPU."""

import math
from collections.abc import Callable

import numpy as np

from paceline.engine.chains import ChainBatch, Chains, ChainStepper, runners_up_among
from paceline.engine.fake.engine import FakeEngine
from paceline.engine.fake.model import Context
from paceline.engine.fake.predictions import Predictions, Rows
from paceline.engine.interface import PagedEngine


def stand_in_stepper(engine: PagedEngine) -> ChainStepper | None:
    """Return None for a real engine, and for a stand-in with a ``step`` of its own that the stepper would bypass."""
    if not isinstance(engine, FakeEngine):
        return None
    is_bypassed = type(engine).step is not FakeEngine.step and type(engine).predict is FakeEngine.predict
    return None if is_bypassed else StandInStepper(engine)


class StandInStepper:
    """Each step lasts as long as the engine's ``step`` would."""

    def __init__(self, engine: FakeEngine) -> None:
        self._engine = engine
        self._busy_until_s = -math.inf  # with a first step whose batch has not been finished

    def start(self, batch: ChainBatch, clock: Callable[[], float]) -> Callable[[], Chains]:
        started_s = max(clock(), self._busy_until_s)
        self._busy_until_s = started_s + self._engine.step_seconds(len(batch.pending), len(batch.sequences))
        return lambda: self._finish(batch, clock() - started_s)

    def _finish(self, batch: ChainBatch, elapsed_s: float) -> Chains:
        engine = self._engine
        self._busy_until_s = -math.inf
        num_sequences = len(batch.sequences)
        num_later_steps = batch.num_steps - 1
        first_step_s = engine.step_seconds(len(batch.pending), num_sequences)
        duration_s = first_step_s + num_later_steps * engine.step_seconds(num_sequences, num_sequences)
        remaining_s = duration_s - min(elapsed_s, first_step_s)  # as on a device, only the first step has been running
        with engine.timed_step(len(batch.pending) + num_later_steps * num_sequences, remaining_s):
            sequences = batch.filled_sequences()
            contexts = [engine.write(one.session_id, one.start, one.pending) for one in sequences]
            predicted = self._predict(batch, contexts)
            runners_up, odds = runners_up_among(predicted.likeliest, predicted.probabilities, predicted.tokens)
            columns = (predicted.tokens, predicted.confidences, runners_up, odds)
            shape = batch.num_steps, num_sequences
            by_sequence = [column.reshape(*shape, *column.shape[1:]).swapaxes(0, 1) for column in columns]
            chains = Chains._make([*by_sequence, duration_s])
            for one, chain, length in zip(sequences, chains.tokens.tolist(), batch.lengths.tolist(), strict=True):
                if length > 1:
                    engine.write(one.session_id, one.start + len(one.pending), chain[: length - 1])
        return chains

    def _predict(self, batch: ChainBatch, contexts: list[Context]) -> Predictions:
        """Return the predictions for all sequences, step after step."""
        engine = self._engine
        order = engine.options.order
        samplings = [one.sampling for one in batch.sequences]
        choices = [one.choice for one in batch.sequences]
        positions = batch.starts + batch.counts - [one.prompt_len for one in batch.sequences]
        num_likeliest = 1 + batch.num_runners_up if batch.num_runners_up else 0
        steps: list[Predictions] = []
        for step in range(batch.num_steps):
            if steps and contexts[0]:  # a replay has no contexts
                sampled = zip(contexts, steps[-1].tokens.tolist(), strict=True)
                contexts = [(*context, token)[-order:] for context, token in sampled]
            steps.append(engine.predict(contexts, Rows(samplings, (positions + step).tolist(), choices), num_likeliest))
        return Predictions._make(map(np.concatenate, zip(*steps, strict=True)))
