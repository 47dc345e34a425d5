"""Engines and a block drafter that replay recorded tokens at given step times.

A request's seed is the index of its exchange. A draft that has left the target's text continues with the predictions
that were recorded on that text: its tokens are rejected anyway, and only their confidences are approximate.
"""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, replace

from paceline.drafters.interface import DraftRequest, DraftSession
from paceline.engine.fake.engine import FakeEngine, FakeOptions
from paceline.engine.interface import Slice, SliceResult, StepPlan, StepResult
from paceline.engine.kv_cache.pages import KvRequest
from paceline.engine.kv_cache.prefix import make_salt
from paceline.engine.kv_cache.sizes import PAGE
from paceline.simulation.events import StepClock
from paceline.simulation.recording import Exchange, Prediction, Recording
from paceline.simulation.step_times import StepTimes
from paceline.speculation.length import DraftLength, LengthPolicy
from paceline.types.messages import Proposal, SparseDistribution

_VOCAB_SIZE = 2**31
_NO_PREDICTION = Prediction((_VOCAB_SIZE - 1,), (0.0,))


class ReplayEngine(FakeEngine, ABC):
    """Keeps real KV pages and a real prefix cache, but nothing in them."""

    def __init__(self, model_id: str, times: StepTimes, kv_tokens: int) -> None:
        super().__init__(FakeOptions(), kv_tokens=kv_tokens, model_id=model_id)
        self._info = replace(self._info, vocab_size=_VOCAB_SIZE, context_length=kv_tokens)
        self._times = times
        self._is_real_time = False

    def serve_in_real_time(self) -> None:
        """Make each step last its duration, bookkeeping included. The tokens must be the fake tokenizer's."""
        self._info = replace(self._info, vocab_size=self.options.vocab_size)
        self._is_real_time = True

    def cost_curve(self) -> tuple[tuple[int, float], ...]:
        return self._times.points

    def reserve(self, session_id: str, max_len: int) -> bool:
        return self._table.reserve(session_id, max_len) is not None

    def admit(self, request: KvRequest) -> int | None:
        admission = self._table.admit(request, make_salt("", request.cache_scope, page=PAGE))
        return None if admission is None else admission.reused

    def publish(self, session_id: str, tokens: Sequence[int], length: int) -> None:
        self._table.publish(session_id, tokens, length)

    def step(self, plan: StepPlan) -> StepResult:
        started = time.perf_counter()
        self._table.begin(plan)
        self._table.commit(plan)
        results = [self._replay(piece) if piece.samples else SliceResult(()) for piece in plan.slices]
        sampled_rows = sum(piece.samples for piece in plan.slices)
        duration_s = self._times.seconds(sampled_rows, len(plan.slices), plan.rows - sampled_rows)
        result = StepResult.of(results, duration_s)
        if self._is_real_time:
            time.sleep(max(0.0, started + duration_s - time.perf_counter()))
        return result

    @abstractmethod
    def _replay(self, piece: Slice) -> SliceResult:
        """Return the recorded samples of a slice."""


class ReplayTarget(ReplayEngine):
    def __init__(self, exchanges: Sequence[Exchange], times: StepTimes, kv_tokens: int) -> None:
        super().__init__("target", times, kv_tokens)
        self._exchanges = exchanges

    def _replay(self, piece: Slice) -> SliceResult:
        # The padding covers rows beyond the end of the answer, whose samples are never committed.
        expected = self._exchanges[piece.sampling.seed].output[piece.first_noise_position :] + (0,) * piece.samples
        return SliceResult(expected[: piece.samples])


class ReplayDraftModel(ReplayEngine):
    def __init__(self, recording: Recording, times: StepTimes, kv_tokens: int, clock: StepClock) -> None:
        super().__init__("draft", times, kv_tokens)
        self._predictions = recording.predictions
        self._clock = clock

    def step(self, plan: StepPlan) -> StepResult:
        started = time.thread_time()
        result = super().step(plan)
        self._clock.advance(result.duration_s, time.thread_time() - started)
        return result

    def _replay(self, piece: Slice) -> SliceResult:
        answer, first = self._predictions[piece.sampling.seed], piece.first_noise_position
        rows = [answer[position % len(answer)] for position in range(first, first + piece.samples)]
        rows = [row if row.tokens else _NO_PREDICTION for row in rows]
        count = piece.alternatives
        likeliest = tuple(
            SparseDistribution(tuple(ids[:count]), tuple(values[:count])) for ids, values in rows if count
        )
        samples = tuple(row.tokens[0] for row in rows)
        return SliceResult(samples, distributions=likeliest, confidence=rows[-1].confidences[0])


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
