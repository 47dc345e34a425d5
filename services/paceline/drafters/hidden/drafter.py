"""The serving side of the hidden-state drafters ``dspark``, ``dflash``, ``eagle3`` and ``mtp``.

A session's KV cache grows with the context features that the verifier sends. Draft tokens never stay in it, so a
rejection needs no rollback. One pass drafts for a batch of sessions. A draft request whose context is incomplete,
because its features are late, lost or evicted, gets an empty proposal.
"""

import math
import operator
import time
from collections import OrderedDict
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor

from paceline.common.types.messages import Proposal
from paceline.drafters.hidden.backend import BlockRequest, ContextFeatures, DrafterBackend, DrafterNetwork
from paceline.drafters.hidden.draft_sampler import DraftInProgress, DraftSampler
from paceline.drafters.hidden.fused_pass import MAX_BLOCKS
from paceline.drafters.hidden.native_backend import NativeBackend
from paceline.drafters.hidden.step_sampler import StepSampler
from paceline.drafters.interface import FEATURE_BYTES, DraftRequest, DraftSession, Features
from paceline.drafters.logits_processing import DraftProcessors
from paceline.engine.sampling.logits_processors import LogitsProcessor
from paceline.engine.sampling.sampler import FastSampler
from paceline.speculation.length import DraftLength, LengthPolicy
from paceline.speculation.step_budget import StepBudget

_RESERVE_STEP_TOKENS = 64
_DTYPES = {"bfloat16": torch.bfloat16, "float16": torch.float16, "float32": torch.float32}
_PROFILED_BATCH_SIZES = (1, 2, 4, 8)


@dataclass(slots=True)
class _SessionState:
    session: DraftSession
    draft_length: DraftLength
    context_len: int = 0  # the backend holds the context of session.tokens[:context_len]
    num_reserved_tokens: int = 0
    logits_processor: LogitsProcessor | None = None


@dataclass(frozen=True, slots=True)
class ServedNetwork:
    network: DrafterNetwork
    backend: DrafterBackend
    projector: str  # fingerprint of the projection that produces the context features
    model_id: str  # reported in proposals
    fast: FastSampler | None = None
    step_sampler: StepSampler | None = None  # keeps a round on the GPU until its last token
    is_stepwise: bool = False  # each token takes a pass of its own, which also yields its confidence
    hold_threads: Callable[[Callable[[], Any]], Any] = operator.call  # see ``FusedModel.hold_threads``


class ContextDrafter:
    """A ``FeatureDrafter``. It is not thread-safe, and runs torch operations in the calling thread."""

    needs_features = True

    def __init__(
        self, served: ServedNetwork, processors: DraftProcessors, *, clock: Callable[[], float] = time.perf_counter
    ) -> None:
        config = served.network.config
        self.name = config.drafter
        self.model_id = served.model_id
        self.projector = served.projector
        self.feature_width = config.hidden_size
        self._block_size = config.block_size
        self._max_draft_tokens = config.draft_tokens
        self._vocab_size = config.vocab_size
        self._backend = served.backend
        self._is_stepwise = served.is_stepwise
        self._hold_threads = served.hold_threads
        self._processors = processors
        self._clock = clock
        self._device = served.network.target_ids.device
        self._sampler = DraftSampler(served.network.target_ids, config.vocab_size, served.fast, served.step_sampler)
        self._states: OrderedDict[str, _SessionState] = OrderedDict()  # least recently drafted first
        self._evicted: set[str] = set()
        self._length_policy = LengthPolicy()
        self._step_budget = StepBudget(self._profile(), MAX_BLOCKS)

    def open(self, session: DraftSession) -> None:
        """Start with an empty context: features are expected from position 0."""
        self.close(session.session_id)
        self._states[session.session_id] = _SessionState(session, self._length_policy.new_session(session))

    def close(self, session_id: str) -> None:
        if self._states.pop(session_id, None) is not None:
            self._backend.free(session_id)
        self._evicted.discard(session_id)

    def length(self, session_id: str) -> int:
        return self._states[session_id].context_len

    def take_evicted(self) -> frozenset[str]:
        evicted = frozenset(self._evicted)
        self._evicted.clear()
        return evicted

    @torch.inference_mode()
    def feed(self, features: Sequence[Features]) -> None:
        pending = list(features)
        while pending:  # each batch takes the earliest pending chunk of every session
            batch = {chunk.session_id: chunk for chunk in reversed(pending)}
            pending = [chunk for chunk in pending if batch[chunk.session_id] is not chunk]
            chunks = [chunk for chunk in batch.values() if self._admit_features(chunk, batch.keys())]
            if chunks:
                self._append_features(chunks)

    @torch.inference_mode()
    def propose(self, requests: Sequence[DraftRequest]) -> list[Proposal]:
        for request in requests:
            self._states.move_to_end(request.session_id)
        budget_s = self._step_budget.budget_s(request.budget_s for request in requests)
        pinned = {request.session_id for request in requests}
        drafts = [self._start_draft(request, pinned) if request.budget_s >= budget_s else None for request in requests]
        if requests and not any(request.budget_s >= budget_s for request in requests):
            self._step_budget.refuse()
        ready = [draft for draft in drafts if draft is not None]
        if not ready:
            self._step_budget.skip()
        confidences = iter(self._run_passes(ready, budget_s))
        empty = Proposal((), self.name, self.model_id)
        return [self._proposal(draft, next(confidences, ())) if draft else empty for draft in drafts]

    def _start_draft(self, request: DraftRequest, pinned: Collection[str]) -> DraftInProgress | None:
        """Return None if the context does not match the request, the KV cache is full, or drafting would not pay."""
        state = self._states[request.session_id]
        session = state.session
        complete = state.context_len == request.base_len - 1 and state.context_len >= self._backend.min_context_len
        # A verifier's vocabulary may be padded further. On CUDA, an id beyond the embedding would end the process.
        known_anchor = session.tokens[request.base_len - 1] < self._vocab_size
        if not complete or not known_anchor or not self._reserve(state, state.context_len + self._block_size, pinned):
            return None
        state.logits_processor = self._processors.at(session, state.logits_processor, request.base_len)
        state.draft_length.begin(request)
        if not (num_tokens := self._plan_length(state, request, batch_size=len(pinned))):
            return None
        stop_tokens = self._processors.ends(session.sampling)
        return DraftInProgress(session, request.base_len, num_tokens, stop_tokens, state.logits_processor)

    def _plan_length(self, state: _SessionState, request: DraftRequest, *, batch_size: int) -> int:
        """Return the most tokens to draft, or 0 if drafting would not pay."""
        length = state.draft_length
        num_tokens = length.block_length(min(request.max_tokens, self._max_draft_tokens))
        if not self._is_stepwise:
            is_worthwhile = length.worth_starting(num_tokens, round_s=self._step_budget.per_row_s(batch_size))
            return num_tokens if is_worthwhile else 0
        token_s = self._token_s(batch_size)
        if not length.worth_starting(num_tokens, token_s=token_s):
            return 0
        return length.planned_length(num_tokens, token_s) if state.session.sampling.rejects else num_tokens

    def _token_s(self, batch_size: int) -> float:
        """A session's share of the time for one token. The step budget holds the time of a full draft."""
        return self._step_budget.per_row_s(batch_size) / self._max_draft_tokens

    def _end_if_unprofitable(self, token_s: float, draft: DraftInProgress, confidence: float) -> None:
        length = self._states[draft.session.session_id].draft_length
        length.add(draft.drafts[-1], confidence)
        if not draft.session.sampling.rejects and length.next_token_value_s() <= token_s:
            draft.max_tokens = len(draft.drafts)

    def _run_passes(self, drafts: Sequence[DraftInProgress], budget_s: float) -> list[tuple[float, ...]]:
        """Complete drafts in order until the time runs out, and return the confidences of the completed ones."""
        confidences: list[tuple[float, ...]] = []
        while (num_done := len(confidences)) < len(drafts):
            batch_size = self._step_budget.rows(budget_s, 1, len(drafts) - num_done)
            if not batch_size:
                break
            batch = drafts[num_done : num_done + batch_size]
            started = self._clock()
            confidences += self._hold_threads(partial(self._pass, batch))
            elapsed_s = self._clock() - started
            num_steps = max(1, *(len(draft.drafts) for draft in batch)) if self._is_stepwise else self._max_draft_tokens
            self._step_budget.observe(len(batch), elapsed_s * self._max_draft_tokens / num_steps)
            budget_s -= elapsed_s
        return confidences

    def _pass(self, runs: Sequence[DraftInProgress]) -> list[tuple[float, ...]]:
        if isinstance(self._backend, NativeBackend) and not any(run.needs_full_sampler for run in runs):
            return self._backend.fused.draft(runs)
        requests = [run.request() for run in runs]
        on_token = partial(self._end_if_unprofitable, self._token_s(len(runs))) if self._is_stepwise else None
        return self._sampler.sample_drafts(self._backend.begin(requests), runs, on_token)

    def _proposal(self, draft: DraftInProgress, confidences: tuple[float, ...]) -> Proposal:
        length = self._states[draft.session.session_id].draft_length
        tokens = tuple(draft.drafts)
        confidences = confidences[: len(tokens)]
        for position in range(len(length.drafted), len(tokens)):  # a stepwise drafter has added them already
            length.add(tokens[position], confidences[position] if confidences else None)
        return length.trim(Proposal(tokens, self.name, self.model_id, confidences, tuple(draft.distributions)))

    def _admit_features(self, chunk: Features, pinned: Collection[str]) -> bool:
        """Reserve space for a chunk that continues its session's context. If there is none, evict the session."""
        state = self._states.get(chunk.session_id)
        if state is None or chunk.start != state.context_len:
            return False
        if self._reserve(state, chunk.start + chunk.count + self._block_size, pinned):
            return True
        self._evict(state)
        return False

    def _append_features(self, chunks: Sequence[Features]) -> None:
        inputs = [
            ContextFeatures(
                chunk.session_id, chunk.start, self._to_tensor(chunk), self._states[chunk.session_id].session.tokens
            )
            for chunk in chunks
        ]
        self._backend.append(inputs)
        for chunk in chunks:
            self._states[chunk.session_id].context_len += chunk.count

    def _to_tensor(self, chunk: Features) -> Tensor:
        assert len(chunk.data) == chunk.count * self.feature_width * FEATURE_BYTES[chunk.dtype], chunk.start
        flat = torch.frombuffer(bytearray(chunk.data), dtype=_DTYPES[chunk.dtype])
        return flat.view(chunk.count, self.feature_width).to(self._backend.dtype)

    def _reserve(self, state: _SessionState, num_tokens: int, pinned: Collection[str]) -> bool:
        """Reserve KV cache space, evicting sessions that are not pinned in LRU order."""
        if num_tokens <= state.num_reserved_tokens:
            return True
        num_tokens = math.ceil(num_tokens / _RESERVE_STEP_TOKENS) * _RESERVE_STEP_TOKENS
        victims = (other for key, other in self._states.items() if other.num_reserved_tokens and key not in pinned)
        while not self._backend.reserve(state.session.session_id, num_tokens):
            victim = next(victims, None)
            if victim is None:
                return False
            self._evict(victim)
        state.num_reserved_tokens = num_tokens
        return True

    def _evict(self, state: _SessionState) -> None:
        self._backend.free(state.session.session_id)
        state.context_len = state.num_reserved_tokens = 0
        self._evicted.add(state.session.session_id)

    @torch.inference_mode()
    def _profile(self) -> list[tuple[int, float]]:
        """Measure the seconds per pass for several batch sizes on dummy sessions. This also warms up the backend."""
        features = torch.zeros(1, self.feature_width, dtype=self._backend.dtype)
        session_ids = [f"\0{number}" for number in range(_PROFILED_BATCH_SIZES[-1])]
        session_ids = [
            session_id for session_id in session_ids if self._backend.reserve(session_id, 1 + self._block_size)
        ]
        for session_id in session_ids:
            self._backend.append([ContextFeatures(session_id, 0, features, (0,))])
        requests = [BlockRequest(session_id, 0, 1, (0, 0)) for session_id in session_ids]
        batch_sizes = [size for size in _PROFILED_BATCH_SIZES if size <= len(requests)]
        timings = [(size, min(self._time_pass(requests[:size]) for _ in range(3))) for size in batch_sizes]
        for session_id in session_ids:
            self._backend.free(session_id)
        return timings

    def _time_pass(self, requests: Sequence[BlockRequest]) -> float:
        started = self._clock()
        drafting = self._backend.begin(requests)
        previous = torch.zeros(len(requests), dtype=torch.long, device=self._device)
        tokens = [drafting.logits(step, previous, range(len(requests))).argmax(-1) for step in range(drafting.steps)]
        tokens[-1].tolist()  # waits for a GPU, whose work is only enqueued so far
        return self._clock() - started
