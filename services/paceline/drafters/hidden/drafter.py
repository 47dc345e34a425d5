"""The drafter on the target's hidden states, as it is served: ``dspark``, ``dflash`` and ``eagle3``.

A session's context grows by the features its target sends, each turned into keys and values once; a rejected draft
takes nothing back, for drafts never stay in it. One pass drafts for all sessions asked about. An ask whose
context is not all there (its features are late, lost, or had to be forgotten) is answered empty.
"""

from __future__ import annotations

import math
import time
from collections import OrderedDict
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from paceline.drafters.hidden.backend import BlockAsk, DrafterBackend, Piece
from paceline.drafters.hidden.eagle.network import EagleDrafter
from paceline.drafters.hidden.fused_pass import MAX_BLOCKS
from paceline.drafters.hidden.native_backend import NativeBackend
from paceline.drafters.hidden.network import HiddenDrafter
from paceline.drafters.hidden.speaking import Run, Speaker, empty
from paceline.drafters.interface import FEATURE_BYTES, DraftRequest, DraftSession, Features
from paceline.drafters.length import DraftLength, LengthPolicy
from paceline.drafters.shaping import DraftShaping
from paceline.drafters.step_budget import StepBudget
from paceline.sampling.logits_processors import LogitsProcessor
from paceline.sampling.sampler import FastSampler
from paceline.types.messages import Proposal

RESERVE_TOKENS = 64
_DTYPES = {"bfloat16": torch.bfloat16, "float16": torch.float16, "float32": torch.float32}
_WARM_BLOCKS = (1, 2, 4, 8)


@dataclass(slots=True)
class _State:
    """A session. Invariant: its context is that of session.tokens[:length]."""

    session: DraftSession
    draft_length: DraftLength
    length: int = 0
    reserved: int = 0
    shaping: LogitsProcessor | None = None


@dataclass(frozen=True, slots=True)
class ServedNetwork:
    """A network ready to draft, and what goes with it."""

    network: HiddenDrafter | EagleDrafter
    backend: DrafterBackend
    projector: str  # its fingerprint
    model_id: str  # what drafts are attributed to
    fast: FastSampler | None = None  # see ``sampling.sample``


class ContextDrafter:
    """See FeatureDrafter. Not thread-safe; torch operations run in the calling thread.

    Args:
        shaping: the target's vocabulary and ends.
        clock: seconds, for what passes cost.
    """

    needs_features = True

    def __init__(
        self, served: ServedNetwork, shaping: DraftShaping, *, clock: Callable[[], float] = time.perf_counter
    ) -> None:
        config = served.network.config
        self.name = config.drafter
        self.model_id = served.model_id
        self.projector = served.projector
        self.feature_width = config.hidden_size
        self._size, self._most = config.block_size, config.draft_tokens
        self._backend, self._shaping, self._clock = served.backend, shaping, clock
        self._device = served.network.target_ids.device
        self._speaker = Speaker(served.network.target_ids, config.vocab_size, served.fast)
        self._states: OrderedDict[str, _State] = OrderedDict()  # least recently asked about first
        self._forgotten: set[str] = set()
        self._lengths = LengthPolicy()
        self._step_budget = StepBudget(self._measured(), MAX_BLOCKS)

    def open(self, session: DraftSession) -> None:
        """See Drafter. Its features are awaited from the first on."""
        self.close(session.session_id)
        self._states[session.session_id] = _State(session, self._lengths.new_session(session))

    def close(self, session_id: str) -> None:
        if self._states.pop(session_id, None) is not None:
            self._backend.free(session_id)
        self._forgotten.discard(session_id)

    def length(self, session_id: str) -> int:
        """Context positions held of an opened session."""
        return self._states[session_id].length

    def take_evicted(self) -> frozenset[str]:
        """See FeatureDrafter."""
        out, self._forgotten = frozenset(self._forgotten), set()
        return out

    @torch.inference_mode()
    def feed(self, features: Sequence[Features]) -> None:
        """See FeatureDrafter."""
        waiting = list(features)
        while waiting:  # a session's pieces one after the other, those of different sessions together
            now = {each.session_id: each for each in reversed(waiting)}
            waiting = [each for each in waiting if now[each.session_id] is not each]
            self._append([each for each in now.values() if self._follows(each, now.keys())])

    @torch.inference_mode()
    def propose(self, requests: Sequence[DraftRequest]) -> list[Proposal]:
        """See Drafter."""
        for request in requests:
            self._states.move_to_end(request.session_id)
        budget_s = self._step_budget.budget_s(request.budget_s for request in requests)
        busy = {request.session_id for request in requests}
        runs = [self._begin(request, busy) if request.budget_s >= budget_s else None for request in requests]
        if requests and not any(request.budget_s >= budget_s for request in requests):
            self._step_budget.refuse()
        ready = [run for run in runs if run is not None]
        if not ready:
            self._step_budget.skip()
        estimates: list[tuple[float, ...]] = []
        left_s = budget_s
        while len(estimates) < len(ready):
            blocks = self._step_budget.rows(left_s, 1, len(ready) - len(estimates))
            if not blocks:
                estimates += [()] * (len(ready) - len(estimates))
                break
            part = ready[len(estimates) : len(estimates) + blocks]
            started = self._clock()
            estimates += self._pass(part)
            spent_s = self._clock() - started
            self._step_budget.observe(len(part), spent_s)
            left_s -= spent_s
        told = iter(estimates)
        none = empty(self.name, self.model_id)
        return [self._proposal(run, next(told)) if run else none for run in runs]

    def _proposal(self, run: Run, confidences: Sequence[float]) -> Proposal:
        length = self._states[run.session.session_id].draft_length
        for position, token in enumerate(run.drafts):
            length.add(token, confidences[position] if confidences else None)
        return length.trim(run.proposal(self.name, self.model_id, confidences))

    def _pass(self, runs: Sequence[Run]) -> list[tuple[float, ...]]:
        if isinstance(self._backend, NativeBackend) and all(map(self._backend.fused.supports, runs)):
            return self._backend.fused.draft(runs)
        requests = [
            BlockAsk(run.session.session_id, run.previous, run.base_len - 1, run.session.tokens) for run in runs
        ]
        return self._speaker.speak(self._backend.begin(requests), runs)

    def _begin(self, request: DraftRequest, busy: Collection[str]) -> Run | None:
        """None if the context is not that of the ask, there is no room for a block, or a pass would not pay."""
        state = self._states[request.session_id]
        session = state.session
        complete = state.length == request.base_len - 1 and state.length >= self._backend.least
        if not complete or not self._fit(state, state.length + self._size, busy):
            return None
        state.shaping = self._shaping.at(session, state.shaping, request.base_len)
        state.draft_length.begin(request)
        count = state.draft_length.block_length(min(request.max_tokens, self._most))
        if not state.draft_length.worth_starting(count, round_s=self._step_budget.per_row_s(len(busy))):
            return None
        return Run(session, request.base_len, count, self._shaping.ends(session.sampling), state.shaping)

    def _follows(self, features: Features, busy: Collection[str]) -> bool:
        """Whether these features go on where the session's context ends, and there is room for them."""
        state = self._states.get(features.session_id)
        if state is None or features.start != state.length:
            return False
        if self._fit(state, features.start + features.count + self._size, busy):
            return True
        self._drop(state)
        return False

    def _append(self, features: Sequence[Features]) -> None:
        if not features:
            return
        states = [self._states[each.session_id] for each in features]
        self._backend.append(
            [
                Piece(each.session_id, each.start, self._rows(each), state.session.tokens)
                for each, state in zip(features, states, strict=True)
            ]
        )
        for each, state in zip(features, states, strict=True):
            state.length += each.count

    def _rows(self, features: Features) -> Tensor:
        assert len(features.data) == features.count * self.feature_width * FEATURE_BYTES[features.dtype], features.start
        flat = torch.frombuffer(bytearray(features.data), dtype=_DTYPES[features.dtype])
        return flat.view(features.count, self.feature_width).to(self._device, self._backend.dtype)

    def _fit(self, state: _State, positions: int, busy: Collection[str]) -> bool:
        """Reserve room, at the cost of sessions that are not busy, least recently asked about first."""
        if positions <= state.reserved:
            return True
        rounded = math.ceil(positions / RESERVE_TOKENS) * RESERVE_TOKENS
        others = (other for key, other in self._states.items() if other.reserved and key not in busy)
        while not self._backend.reserve(state.session.session_id, rounded):
            victim = next(others, None)
            if victim is None:
                return False
            self._drop(victim)
        state.reserved = rounded
        return True

    def _drop(self, state: _State) -> None:
        self._backend.free(state.session.session_id)
        state.length = state.reserved = 0
        self._forgotten.add(state.session.session_id)

    @torch.inference_mode()
    def _measured(self) -> list[tuple[int, float]]:
        """Seconds of a pass by its blocks, on made-up contexts; this also warms up."""
        ids = [f"\0{number}" for number in range(_WARM_BLOCKS[-1])]
        features = torch.zeros(1, self.feature_width, dtype=self._backend.dtype, device=self._device)
        ids = [each for each in ids if self._backend.reserve(each, 1 + self._size)]
        for each in ids:
            self._backend.append([Piece(each, 0, features, (0,))])
        curve = []
        for blocks in _WARM_BLOCKS:
            requests = [BlockAsk(each, 0, 1, (0, 0)) for each in ids[:blocks]]
            if len(requests) == blocks:
                curve.append((blocks, min(self._timed(requests) for _ in range(3))))
        for each in ids:
            self._backend.free(each)
        return curve

    def _timed(self, requests: Sequence[BlockAsk]) -> float:
        started = self._clock()
        drafting = self._backend.begin(requests)
        previous, active = torch.zeros(len(requests), dtype=torch.long, device=self._device), range(len(requests))
        for step in range(drafting.steps):
            drafting.logits(step, previous, active).argmax(-1)
        return self._clock() - started
