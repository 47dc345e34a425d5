"""Engines and a block drafter that replay recorded tokens at given step times.

A request's seed is the index of its exchange. A draft that has left the target's text continues with the predictions
that were recorded on that text: its tokens are rejected anyway, and only their confidences are approximate.
"""

import time
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import accumulate

import numpy as np
from paceline.common.types.messages import Proposal
from paceline.drafters.interface import DraftRequest, DraftSession
from paceline.engine.fake.engine import FakeEngine, FakeOptions
from paceline.engine.fake.model import Context
from paceline.engine.fake.predictions import Predictions, Rows, step_result
from paceline.engine.interface import Slice, StepPlan, StepResult
from paceline.engine.kv_cache.pages import KvRequest
from paceline.engine.kv_cache.prefix import make_salt
from paceline.engine.kv_cache.sizes import PAGE
from paceline.evaluation.advisor.recording import Exchange, Recording
from paceline.evaluation.advisor.step_times import StepTimes
from paceline.speculation.length import DraftLength, LengthPolicy

from bench.round_simulator.events import StepClock

_VOCAB_SIZE = 2**31
_NO_PREDICTION = _VOCAB_SIZE - 1


class ReplayEngine(FakeEngine, ABC):
    """Keeps real KV pages and a real prefix cache, but nothing in them."""

    def __init__(self, model_id: str, times: StepTimes, kv_tokens: int) -> None:
        super().__init__(FakeOptions(), kv_tokens=kv_tokens, model_id=model_id, sleep=None)
        self._info = replace(self._info, vocab_size=_VOCAB_SIZE, context_length=kv_tokens)
        self._times = times

    def serve_in_real_time(self) -> None:
        """Make each step last its duration, bookkeeping included. The tokens must be the fake tokenizer's."""
        self._info = replace(self._info, vocab_size=self.options.vocab_size)
        self._sleep = time.sleep

    def cost_curve(self) -> tuple[tuple[int, float], ...]:
        return self._times.points

    def reserve(self, session_id: str, max_len: int) -> bool:
        return self._table.reserve(session_id, max_len) is not None

    def admit(self, request: KvRequest) -> int | None:
        admission = self._table.admit(request, make_salt("", request.cache_scope, page=PAGE))
        return None if admission is None else admission.reused

    def publish(self, session_id: str, tokens: Sequence[int], length: int) -> None:
        self._table.publish(session_id, tokens, length)

    def fork(self, parent_id: str, fork_id: str, length: int, max_len: int) -> bool:
        return self._table.fork(parent_id, fork_id, length, max_len) is not None

    def write(self, session_id: str, start: int, tokens: Sequence[int]) -> Context:
        """The context is empty, because a replayed token depends only on its seed and position."""
        end = start + len(tokens)
        self._table.check_writable(session_id, start, end)
        self._table.session_pages(session_id).length = end
        return ()

    def step_seconds(self, num_rows: int, num_sequences: int) -> float:
        return self._times.seconds(num_sequences, num_sequences, num_rows - num_sequences)

    def step(self, plan: StepPlan) -> StepResult:
        slices, num_rows = plan.slices, plan.rows
        sampled_rows = sum(piece.samples for piece in slices)
        duration_s = self._times.seconds(sampled_rows, len(slices), num_rows - sampled_rows)
        with self.timed_step(num_rows, duration_s):
            for piece in slices:
                self.write(piece.session_id, piece.start, piece.tokens)
            return self._replay(slices, duration_s)

    @abstractmethod
    def _replay(self, slices: Sequence[Slice], duration_s: float) -> StepResult:
        """Return the recorded samples."""


class ReplayTarget(ReplayEngine):
    def __init__(self, exchanges: Sequence[Exchange], times: StepTimes, kv_tokens: int) -> None:
        super().__init__("target", times, kv_tokens)
        self._exchanges = exchanges

    def _replay(self, slices: Sequence[Slice], duration_s: float) -> StepResult:
        samples = []
        for piece in slices:
            first, count = piece.first_noise_position, piece.samples
            recorded = self._exchanges[piece.sampling.seed].output[first : first + count] if count else ()
            # The padding covers rows beyond the end of the answer, whose samples are never committed.
            samples.append(recorded + (0,) * (count - len(recorded)))
        return StepResult(tuple(samples), duration_s)


class ReplayDraftModel(ReplayEngine):
    def __init__(self, recording: Recording, times: StepTimes, kv_tokens: int, clock: StepClock) -> None:
        super().__init__("draft", times, kv_tokens)
        self._clock = clock
        self._lengths = [len(answer) for answer in recording.predictions]
        self._starts = list(accumulate(self._lengths, initial=0))  # of each answer in the tables
        predictions = [prediction for answer in recording.predictions for prediction in answer]
        shape = len(predictions), max([1, *(len(prediction.tokens) for prediction in predictions)])
        self._likeliest = np.full(shape, _NO_PREDICTION, np.int64)
        self._probabilities = np.zeros(shape)
        for row, (tokens, confidences) in enumerate(predictions):
            self._likeliest[row, : len(tokens)] = tokens
            self._probabilities[row, : len(confidences)] = confidences

    def predict(self, contexts: Sequence[Context], rows: Rows, num_likeliest: int = 0) -> Predictions:
        del contexts
        self._clock.num_steps += 1
        starts, lengths = self._starts, self._lengths
        coordinates = zip(rows.samplings, rows.positions, strict=True)
        indices = [starts[sampling.seed] + position % lengths[sampling.seed] for sampling, position in coordinates]
        likeliest = self._likeliest.take(indices, axis=0)
        probabilities = self._probabilities.take(indices, axis=0)
        return Predictions(
            likeliest[:, 0], probabilities[:, 0], likeliest[:, :num_likeliest], probabilities[:, :num_likeliest]
        )

    def _replay(self, slices: Sequence[Slice], duration_s: float) -> StepResult:
        predicted = self.predict((), Rows.of(slices), max(piece.alternatives for piece in slices))
        return step_result(slices, predicted, duration_s)

    def _count_step(self, num_rows: int, duration_s: float, cpu_s: float) -> None:
        super()._count_step(num_rows, duration_s, cpu_s)
        self._clock.advance(duration_s)
        self._clock.num_rows += num_rows


@dataclass(slots=True)
class _BlockSession:
    session: DraftSession
    length: DraftLength
    context_len: int = 0


class ReplayBlockDrafter:
    """Stands in for a hidden-state drafter, with the same length policy. Its features are always on time."""

    name = model_id = "block"
    needs_features = False

    def __init__(self, recording: Recording, times: StepTimes, clock: StepClock) -> None:
        self._recording = recording
        self._times = times
        self._clock = clock
        self._lengths = LengthPolicy()
        self._sessions: dict[str, _BlockSession] = {}

    def open(self, session: DraftSession) -> None:
        self._sessions[session.session_id] = _BlockSession(session, self._lengths.new_session(session))

    def close(self, session_id: str) -> None:
        self._sessions.pop(session_id, None)

    def propose(self, requests: Sequence[DraftRequest]) -> list[Proposal]:
        share_s = self._times.seconds(len(requests), len(requests)) / len(requests)
        proposals, num_blocks, num_features = [], 0, 0
        for request in requests:
            state = self._sessions[request.session_id]
            num_features += request.base_len - state.context_len
            state.context_len = request.base_len
            state.length.begin(request)
            max_tokens = min(request.max_tokens, self._recording.max_draft_tokens)
            is_worthwhile = state.length.worth_starting(max_tokens, round_s=share_s)
            num_blocks += is_worthwhile
            proposals.append(self._draft(state, max_tokens if is_worthwhile else 0))
        if num_blocks:
            self._clock.advance(self._times.seconds(num_blocks, num_blocks, num_features))
        return proposals

    def _draft(self, state: _BlockSession, max_tokens: int) -> Proposal:
        session = state.session
        tokens, confidences = self._recording.predictions[session.sampling.seed][state.context_len - session.prompt_len]
        for position, token in enumerate(tokens[:max_tokens]):
            state.length.add(token, confidences[position] if confidences else None)
        return state.length.trim(Proposal(tuple(tokens[:max_tokens]), self.name, self.model_id))
