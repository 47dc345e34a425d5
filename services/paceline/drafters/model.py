"""The model drafter: a smaller model behind the engine interface.

It uses the target's sampler, options and noise coordinates, so at any temperature both draw the same token wherever
their distributions mostly agree. A draft ends where the options allow no token. In rejection mode it samples from its
top tokens with independent noise, and returns the distributions.

A call runs at most K engine steps, one per draft position, for all sessions at once; each session stops when another
token is not worth its cost (``length``). Prompts are prefilled in chunks between calls, starting from the engine's
prefix cache. A session that is slightly behind catches up inside the draft steps. One that is far behind gets no drafts
until its prefill is done, unless its request fixes K.

On a GPU the steps run as one loop on the device (``engine.draft_loop``). Their number is then chosen in advance, and
drafts are cut afterwards. Sessions with logits processors or rejection sampling still go step by step.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial

from paceline.drafters.interface import DraftRequest, DraftSession
from paceline.drafters.kv_cache import DraftKvCache
from paceline.drafters.length import DraftLength, LengthPolicy
from paceline.drafters.logits_processing import DraftProcessors
from paceline.drafters.step_budget import StepBudget
from paceline.engine import isolation
from paceline.engine.grammar import Grammars
from paceline.engine.interface import (
    DraftEngine,
    DraftLoop,
    DraftSequence,
    DraftStepper,
    Engine,
    Slice,
    SliceResult,
    StepPlan,
)
from paceline.runtime.rate_limited_log import RateLimitedLogger
from paceline.sampling.logits_processors import LogitsProcessor
from paceline.sampling.sampler import NO_TOKEN
from paceline.types.messages import Proposal, SparseDistribution

log = logging.getLogger(__name__)

STEP_TOKENS = 128
DEVICE_STEP_TOKENS = 512  # on a GPU: two pending tokens for each of 256 sessions
PREFILL_DEADLINE_SHARE = 0.25  # share of a draft deadline by which one prefill chunk may delay other sessions
MIN_PREFILL_TOKENS = 8
MAX_CATCH_UP_TOKENS = 32  # computed while a round waits; more are left to the prefill


@dataclass(slots=True)
class _State:
    session: DraftSession
    length: DraftLength
    logits_processor: LogitsProcessor | None = None  # state at the last request's ``base_len``
    error: Exception | None = None  # once set, the session gets no more drafts under this lease


@dataclass(slots=True)
class _Run:
    state: _State
    sequence: DraftSequence
    computed: list[int]  # see DraftKvCache.prepare
    max_tokens: int
    ends: frozenset[int]  # tokens that end the draft
    drafts: list[int] = field(default_factory=list)
    stopped: bool = False
    distributions: list[SparseDistribution] = field(default_factory=list)  # one per draft, in rejection mode

    @property
    def active(self) -> bool:
        return len(self.drafts) < self.max_tokens and not self.stopped

    @property
    def needs_full_sampler(self) -> bool:
        return self.state.logits_processor is not None or self.sequence.sampling.rejects

    def next_slice(self, rows: int) -> Slice:
        sequence = self.sequence
        logits_processor = self.state.logits_processor
        samples = self.active and rows >= len(sequence.pending)
        return Slice(
            session_id=sequence.session_id,
            start=sequence.start,
            tokens=tuple(sequence.pending[:rows]),
            samples=int(samples),
            sampling=sequence.sampling,
            prompt_len=sequence.prompt_len,
            choice=sequence.choice,
            logits_processors=(logits_processor.row(self.drafts),) if logits_processor and samples else (),
            proposes=sequence.sampling.rejects,
            confidence=samples and not sequence.sampling.rejects,
        )

    def apply_result(self, step_slice: Slice, result: SliceResult) -> None:
        if result.error is not None:
            self.state.error = result.error
            self.stopped = True
            return
        self.advance(len(step_slice.tokens))
        self.distributions.extend(result.distributions)
        if NO_TOKEN in result.samples:
            self.stopped = True
        elif result.samples:
            self.append(result.samples[0], result.confidence)
            self.append_forced()

    def advance(self, rows: int) -> None:
        """Mark the first ``rows`` pending tokens as computed."""
        self.computed += self.sequence.pending[:rows]
        del self.sequence.pending[:rows]
        self.sequence.start += rows

    def append(self, token: int, confidence: float | None) -> None:
        self.sequence.pending.append(token)
        self.drafts.append(token)
        self.state.length.add(token, confidence)
        self.stopped = token in self.ends

    def apply_loop(self, tokens: Sequence[int], confidences: Sequence[float]) -> None:
        """Take a device loop's tokens up to where the draft ends. Their drafting time is already spent."""
        if min(tokens) < 0:
            self.fail_not_finite()
        for token, confidence in zip(tokens, confidences, strict=True):
            if not self.active or not self.state.length.worth_extending(0.0):
                return
            self.advance(len(self.sequence.pending))
            self.append(token, confidence)

    def fail_not_finite(self) -> None:
        self.state.error = FloatingPointError("the logits are not finite")
        self.stopped = True

    def append_forced(self) -> None:
        """Append the tokens that the grammar forces, without running the model.

        Skipped in rejection mode, where every draft needs its distribution.
        """
        logits_processor = self.state.logits_processor
        if logits_processor is not None and self.active and not self.sequence.sampling.rejects:
            for token in logits_processor.forced(self.drafts)[: self.max_tokens - len(self.drafts)]:
                self.append(token, 1.0)

    def proposal(self, drafter: str, model_id: str) -> Proposal:
        drafted = Proposal(tuple(self.drafts), drafter, model_id, distributions=tuple(self.distributions))
        return self.state.length.trim(drafted)


class ModelDrafter:
    """Drafts with a model that shares the target's vocabulary, which routers check before pairing the two.

    Args:
        engine: used by this drafter only.
        grammars: the grammar compiler, so that drafts obey the same constraints as the target.
        step_tokens: the maximum number of rows per step. The default depends on the device.
    """

    name = "model"
    needs_features = False

    def __init__(self, engine: Engine, *, grammars: Grammars | None = None, step_tokens: int | None = None) -> None:
        self._engine = engine
        self._info = engine.info
        self._processors = DraftProcessors(
            vocab_size=self._info.vocab_size, eos=self._info.eos_token_ids, grammars=grammars
        )
        self._loop = engine.draft_loop() if isinstance(engine, DraftEngine) else None
        self._step_tokens = step_tokens = step_tokens or (DEVICE_STEP_TOKENS if self._loop else STEP_TOKENS)
        self._step_budget = StepBudget(engine.cost_curve(), step_tokens)
        self._stepper = engine.draft_stepper(step_tokens) if isinstance(engine, DraftEngine) else None
        self._cache = DraftKvCache(engine)
        self._lengths = LengthPolicy()
        self._states: dict[str, _State] = {}
        self._prefill_queue: dict[str, _State] = {}
        self._prefill_budget_s = math.inf
        self._num_steps = 0
        self._warn = RateLimitedLogger(log)

    @property
    def model_id(self) -> str:
        return self._info.model_id

    def open(self, session: DraftSession) -> None:
        state = _State(session, self._lengths.new_session(session))
        self._states[session.session_id] = self._prefill_queue[session.session_id] = state

    def close(self, session_id: str) -> None:
        self._states.pop(session_id, None)
        self._prefill_queue.pop(session_id, None)
        self._cache.release(session_id)

    @property
    def prefill_pending(self) -> bool:
        return bool(self._prefill_queue)

    def is_prefilling(self, session_id: str) -> bool:
        return session_id in self._prefill_queue

    def prefill(self) -> None:
        """Prefill one chunk, round-robin across sessions so that a long prompt does not block a short one."""
        budget_s = self._prefill_budget_s if len(self._states) > 1 else math.inf
        rows = max(MIN_PREFILL_TOKENS, self._step_budget.rows(budget_s, 1, 1))
        runs = []
        visited = []
        num_pending = 0
        try:
            for session_id, state in self._prefill_queue.items():
                if num_pending >= rows:
                    break
                visited.append(session_id)
                # Work done in advance never evicts another session.
                if run := self._prepare(state, len(state.session.tokens), 0, protected=self._states):
                    runs.append(run)
                    num_pending += len(run.sequence.pending)
            if runs:
                with self._discarding_failures(runs):
                    self._engine_step(runs, rows)
        finally:
            for session_id in visited:
                del self._prefill_queue[session_id]
        for run in runs:
            if run.sequence.pending and not run.stopped:
                self._prefill_queue[run.sequence.session_id] = run.state

    def propose(self, requests: Sequence[DraftRequest]) -> list[Proposal]:
        """Draft for a batch. A session that makes a step fail gets no more drafts under its lease.

        If the engine itself fails, the batch's KV cache is discarded and the exception propagates.
        """
        budget_s = self._step_budget.budget_s(request.budget_s for request in requests)
        self._prefill_budget_s = PREFILL_DEADLINE_SHARE * budget_s
        batch = {request.session_id for request in requests}
        runs = [self._begin(request, batch) if request.budget_s >= budget_s else None for request in requests]
        started = [run for run in runs if run is not None]
        if not any(request.budget_s >= budget_s for request in requests):
            self._step_budget.refuse()
        elif not started:
            self._step_budget.skip()
        with self._discarding_failures(started):
            self._draft(started, budget_s)
        empty = Proposal((), self.name, self.model_id)
        return [run.proposal(self.name, self.model_id) if run else empty for run in runs]

    @contextmanager
    def _discarding_failures(self, runs: Sequence[_Run]) -> Iterator[None]:
        try:
            yield
        except Exception:
            for run in runs:
                self._cache.discard(run.sequence.session_id)
            raise
        for run in runs:
            if run.state.error is not None:
                name = run.sequence.session_id
                cause = run.state.error
                self._cache.discard(name)
                self._warn("draft model step failed for session %s: %r", name, cause, cause=cause)

    def _begin(self, request: DraftRequest, batch: Collection[str]) -> _Run | None:
        """Start a run, or return None if the session gets no drafts in this round."""
        state = self._states[request.session_id]
        state.length.begin(request)
        if not state.length.worth_starting(request.max_tokens, token_s=self._step_budget.per_row_s(len(batch))):
            return None
        run = self._prepare(state, request.base_len, request.max_tokens, protected=batch)
        if run is None:
            return None
        if len(run.sequence.pending) <= MAX_CATCH_UP_TOKENS:
            self._prefill_queue.pop(request.session_id, None)
        else:
            self._prefill_queue[request.session_id] = state
            if request.prices.token_s:
                return None
        state.logits_processor = self._processors.at(state.session, state.logits_processor, request.base_len)
        run.append_forced()
        return run

    def _prepare(self, state: _State, base_len: int, max_tokens: int, *, protected: Collection[str]) -> _Run | None:
        """Return None if the session has failed, exceeds the context or vocabulary, or does not fit the KV cache."""
        session = state.session
        remaining_context = self._info.context_length - base_len
        if state.error is not None or remaining_context <= 0:
            return None
        max_tokens = min(max_tokens, remaining_context)
        computed = self._cache.prepare(session, base_len, base_len + max_tokens, protected)
        if computed is None:
            return None
        pending = session.tokens[len(computed) : base_len]
        if max(pending) >= self._info.vocab_size:
            return None
        sequence = DraftSequence(
            session.session_id, session.sampling, session.prompt_len, session.choice, len(computed), pending
        )
        return _Run(state, sequence, computed, max_tokens, self._processors.ends(session.sampling))

    def _draft(self, runs: Sequence[_Run], budget_s: float) -> None:
        if self._loop is not None:
            looped, stepped = self._split_for_loop(runs)
            if looped:
                budget_s -= self._draft_loop(self._loop, looped, budget_s / 2 if stepped else budget_s)
            self._draft_steps(stepped, budget_s, None)
        elif runs and self._stepper is not None and not any(run.needs_full_sampler for run in runs):
            self._stepper.run_consecutively(partial(self._draft_steps, runs, budget_s, self._stepper))
        else:
            self._draft_steps(runs, budget_s, None)

    def _split_for_loop(self, runs: Sequence[_Run]) -> tuple[list[_Run], list[_Run]]:
        """Return the runs for the device loop, whose pending tokens all fit its first step, and the others."""
        looped, stepped = [], []
        rows = 0
        for run in sorted(runs, key=lambda run: len(run.sequence.pending)):
            pending = len(run.sequence.pending)
            if run.needs_full_sampler or pending > MAX_CATCH_UP_TOKENS or rows + pending > self._step_tokens:
                stepped.append(run)
            else:
                looped.append(run)
                rows += pending
        return looped, stepped

    def _draft_loop(self, loop: DraftLoop, runs: Sequence[_Run], budget_s: float) -> float:
        """Run as many steps as are expected to pay and to fit the budget, and return their duration in seconds."""
        budget = self._step_budget
        token_s = budget.per_row_s(len(runs))
        # A step on a GPU takes hardly longer for more rows, so every session uses the steps that any one needs.
        steps = max(run.state.length.planned_length(run.max_tokens, token_s) for run in runs)
        first_rows = sum(len(run.sequence.pending) for run in runs)
        while steps > 1 and budget.step_s(first_rows) + (steps - 1) * budget.step_s(len(runs)) > budget_s:
            steps -= 1
        lengths = [min(steps, run.max_tokens) for run in runs]
        result = loop.run([run.sequence for run in runs], lengths)
        budget.observe((first_rows + sum(lengths) - len(runs)) // steps, result.duration_s / steps)
        for run, tokens, confidences in zip(runs, result.tokens, result.confidences, strict=True):
            run.apply_loop(tokens, confidences)
        return result.duration_s

    def _draft_steps(self, runs: Sequence[_Run], budget_s: float, stepper: DraftStepper | None) -> None:
        steps = max((run.max_tokens for run in runs), default=0)
        # Sessions that are up to date go first, and must not wait for those catching up.
        active = sorted(runs, key=lambda run: len(run.sequence.pending))
        for step in range(steps):
            token_s = self._step_budget.per_row_s(len(active))
            active = [run for run in active if run.active and run.state.length.worth_extending(token_s)]
            if not active:
                return
            pending = [len(run.sequence.pending) for run in active]
            urgent_rows = sum(min(count, 1 + steps) for count in pending)
            rows = min(sum(pending), self._step_budget.rows(budget_s, steps - step, urgent_rows))
            if not rows:
                return
            fits = rows == sum(pending)
            duration_s = _fast_step(stepper, active) if stepper and fits else self._engine_step(active, rows)
            self._step_budget.observe(rows, duration_s)
            budget_s -= duration_s

    def _engine_step(self, runs: Sequence[_Run], rows: int) -> float:
        """Run one general step of at most ``rows`` rows and return its duration in seconds."""
        slices: list[tuple[_Run, Slice]] = []
        for run in runs:
            if rows:
                step_slice = run.next_slice(rows)
                slices.append((run, step_slice))
                rows -= len(step_slice.tokens)
        self._num_steps += 1
        result = isolation.step(self._engine, StepPlan(self._num_steps, tuple(step_slice for _, step_slice in slices)))
        for (run, step_slice), slice_result in zip(slices, result.by_slice(), strict=True):
            run.apply_result(step_slice, slice_result)
        return result.duration_s


def _fast_step(stepper: DraftStepper, runs: Sequence[_Run]) -> float:
    duration_s = stepper.step([run.sequence for run in runs])
    for run in runs:
        sequence = run.sequence
        run.advance(len(sequence.pending))
        if sequence.sampled < 0:
            run.fail_not_finite()
        else:
            run.append(sequence.sampled, sequence.confidence)
    return duration_s
