"""The model drafter: a smaller model behind the engine interface.

It uses the target's sampler, options and noise coordinates, so at any temperature both draw the same token wherever
their distributions mostly agree. A draft ends where the options allow no token. In rejection mode it samples from its
top tokens with independent noise, and returns the distributions.

A call runs at most K engine steps, one per draft position, for all sessions at once. A step takes the sessions whose
next tokens are together worth its cost (``length``). A session that is slightly behind catches up inside the draft
steps. One that is far behind gets no drafts until its prefill is done, unless K is fixed.

Prefills start from the engine's prefix cache and run in chunks between calls. On a processor shared with the verifier
they run at the start of a call instead, while the verifier waits, and only if they pay (``prefill_policy``).
Of a long text, the model reads only a part (``window``).

On a GPU the steps run as one loop on the device (``engine.draft_loop``). Their number is then chosen in advance, and
drafts are cut afterwards. Sessions with logits processors or rejection sampling still go step by step.

Between calls it can draft ahead for sessions whose rounds do not wait; see ``ahead``.
"""

import logging
import math
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from paceline.common.runtime.rate_limited_log import RateLimitedLogger
from paceline.common.types.messages import Proposal
from paceline.drafters.ahead.chain_drafting import ChainDrafting
from paceline.drafters.ahead.drafting import AheadDrafting
from paceline.drafters.ahead.followed_session import AheadHost
from paceline.drafters.interface import NO_PREFILL, AheadRequest, AheadResult, DraftRequest, DraftSession, PrefillReport
from paceline.drafters.kv_cache import DraftKvCache
from paceline.drafters.logits_processing import DraftProcessors
from paceline.drafters.model_drafts import MAX_CATCH_UP_TOKENS, ModelDraft, ModelSession, engine_step, fast_step
from paceline.drafters.window import Window
from paceline.engine.chains import ChainStepper
from paceline.engine.grammar import Grammars
from paceline.engine.interface import DraftEngine, DraftLoop, DraftSequence, DraftStepper, ForkingEngine, PagedEngine
from paceline.engine.stand_in_chains import stand_in_stepper
from paceline.speculation.length import LengthPolicy
from paceline.speculation.prefill_policy import PrefillPolicy
from paceline.speculation.step_budget import StepBudget

log = logging.getLogger(__name__)

STEP_TOKENS = 128
DEVICE_STEP_TOKENS = 512  # on a GPU: two pending tokens for each of 256 sessions
PREFILL_DEADLINE_SHARE = 0.25  # share of a draft deadline by which one prefill chunk may delay other sessions
PREFILL_INTERVAL_SHARE = 0.5  # likewise of the verifier's step, while drafting ahead
MIN_PREFILL_TOKENS = 8
IDLE_S = 2.0  # a session without tasks or commits for this long may lose its KV cache to another's tree


class ModelDrafter:
    """Drafts with a model that shares the target's vocabulary, which routers check before pairing the two.

    Args:
        engine: used by this drafter only.
        grammars: the grammar compiler, so that drafts obey the same constraints as the target.
        step_tokens: the maximum number of rows per step. The default depends on the device.
        window_tokens: the most tokens of a prompt that the model reads; 0 is its whole context.
    """

    name = "model"
    needs_features = False
    drafts_ahead = True
    _may_branch = True  # otherwise it drafts ahead with chains

    def __init__(
        self,
        engine: PagedEngine,
        *,
        grammars: Grammars | None = None,
        step_tokens: int | None = None,
        window_tokens: int = 0,
    ) -> None:
        self._engine = engine
        self._info = engine.info
        self._window = Window(window_tokens, self._info.context_length - 1)
        self._processors = DraftProcessors(
            vocab_size=self._info.vocab_size, eos=self._info.eos_token_ids, grammars=grammars
        )
        self._loop = engine.draft_loop() if isinstance(engine, DraftEngine) else None
        self._chain_stepper = self._loop if isinstance(self._loop, ChainStepper) else stand_in_stepper(engine)
        self._step_tokens = step_tokens = step_tokens or (DEVICE_STEP_TOKENS if self._chain_stepper else STEP_TOKENS)
        self._step_budget = StepBudget(engine.cost_curve(), step_tokens)
        self._stepper = engine.draft_stepper(step_tokens) if isinstance(engine, DraftEngine) else None
        self._states: dict[str, ModelSession] = {}
        self._ahead = self._new_ahead_drafting()
        self._cache = DraftKvCache(engine, reclaim=self._ahead.drop_trees)
        self._lengths = LengthPolicy()
        self._prefill_queue: dict[str, ModelSession] = {}
        self._prefill_budget_s = math.inf
        self._prefill_policy = PrefillPolicy(self._step_budget.measured_step_s, step_tokens)
        self._prefill_report = NO_PREFILL
        self._warn = RateLimitedLogger(log)

    @property
    def model_id(self) -> str:
        return self._info.model_id

    def open(self, session: DraftSession) -> None:
        self._ahead.forget(session.session_id)
        state = ModelSession(session, self._lengths.new_session(session))
        self._states[session.session_id] = state
        self._prefill_policy.open(session)
        self._prefill_queue.pop(session.session_id, None)
        if not session.defer_prefill:
            self._prefill_queue[session.session_id] = state

    def close(self, session_id: str) -> None:
        self._ahead.forget(session_id)
        if (state := self._states.pop(session_id, None)) is not None:
            session = state.session
            cut = self._window.cut(session.prompt_len, len(session.tokens), session.images)
            self._cache.extend_text(cut.view(session))
        self._prefill_queue.pop(session_id, None)
        self._prefill_policy.close(session_id)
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
                self._ahead.abandon_pass()
                with self._discarding_failures(runs):
                    engine_step(self._engine, runs, rows)
        finally:
            for session_id in visited:
                del self._prefill_queue[session_id]
        for run in runs:
            if run.sequence.pending and not run.stopped:
                self._prefill_queue[run.sequence.session_id] = run.state

    def take_prefill_report(self) -> PrefillReport:
        report, self._prefill_report = self._prefill_report, NO_PREFILL
        return report

    def propose(self, requests: Sequence[DraftRequest]) -> list[Proposal]:
        """Draft for a batch. A session that makes a step fail gets no more drafts under its lease.

        If the engine itself fails, the batch's KV cache is discarded and the exception propagates.
        """
        self._ahead.abandon_pass()
        for request in requests:
            self._ahead.forget(request.session_id)
        budget_s = self._step_budget.budget_s(request.budget_s for request in requests)
        self._prefill_budget_s = PREFILL_DEADLINE_SHARE * budget_s
        batch = {request.session_id for request in requests}
        timely = [request for request in requests if request.budget_s >= budget_s]
        prepared = [(request, run) for request in timely if (run := self._begin(request, batch))]
        with self._discarding_failures([run for _, run in prepared]):
            # Sessions outside the batch may have another router, whose rounds do not expect to wait.
            max_wait_s = self._prefill_budget_s if len(self._states) > len(batch) else math.inf
            self._prefill_report = self._catch_up(prepared, max_wait_s)
            runs = {
                request.session_id: self._start(request, run)
                for request, run in prepared
                if request.session_id not in self._prefill_report.deferred
            }
            if not timely:
                self._step_budget.refuse()
            elif not prepared:
                self._step_budget.skip()
            self._draft(list(runs.values()), budget_s)
        proposals = {session_id: run.proposal(self.name, self.model_id) for session_id, run in runs.items()}
        for session_id, run in runs.items():
            self._prefill_policy.record_drafts(session_id, tuple(run.state.length.drafted))
        empty = Proposal((), self.name, self.model_id)
        return [proposals.get(request.session_id, empty) for request in requests]

    @property
    def ahead_pending(self) -> bool:
        return self._ahead.pending

    def draft_ahead(
        self, requests: Sequence[AheadRequest], clock: Callable[[], float], interrupted: Callable[[], bool]
    ) -> AheadResult:
        """If the engine itself fails, the sessions' KV cache is discarded and the exception propagates."""
        if requests:
            self._prefill_budget_s = PREFILL_INTERVAL_SHARE * requests[0].schedule.interval_s
        try:
            return self._ahead.run(requests, clock, lambda: self.prefill_pending or interrupted())
        except Exception:
            for request in requests:
                self._ahead.forget(request.limits.session_id)
                self._cache.discard(request.limits.session_id)
            raise

    def _new_ahead_drafting(self) -> AheadDrafting | ChainDrafting:
        host = AheadHost(
            drafter=self.name,
            engine=self._engine,
            step_tokens=self._step_tokens,
            states=self._states,
            is_prefilling=self.is_prefilling,
            fail=self._fail,
            start_chain=self._start_chain,
            prepare=self._prepare_tree,
            window=self._window,
            processors=self._processors,
        )
        if self._may_branch and isinstance(self._engine, ForkingEngine):
            return AheadDrafting(host, self._chain_stepper, self._stepper, self._step_budget)
        return ChainDrafting(host, self._stepper, self._step_budget)

    def _start_chain(self, request: DraftRequest) -> ModelDraft | None:
        state = self._states[request.session_id]
        state.length.begin(request)
        run = self._prepare_tree(state, request.base_len, request.max_tokens)
        return None if run is None else self._start(request, run)

    def _prepare_tree(self, state: ModelSession, text_len: int, max_tokens: int = 0) -> ModelDraft | None:
        since_s = state.session.last_active_s - IDLE_S
        active = {session_id for session_id, other in self._states.items() if other.session.last_active_s >= since_s}
        run = self._prepare(state, text_len, max_tokens, protected=active)
        if run is not None and len(run.sequence.pending) > min(MAX_CATCH_UP_TOKENS, self._step_tokens):
            self._prefill_queue[state.session.session_id] = state
            return None
        return run

    @contextmanager
    def _discarding_failures(self, runs: Sequence[ModelDraft]) -> Iterator[None]:
        try:
            yield
        except Exception:
            for run in runs:
                self._cache.discard(run.sequence.session_id)
            raise
        for run in runs:
            if run.state.error is not None:
                self._fail(run.state, run.state.error)

    def _fail(self, state: ModelSession, cause: Exception) -> None:
        state.error = cause
        self._cache.discard(state.session.session_id)
        self._warn("draft model step failed for session %s: %r", state.session.session_id, cause, cause=cause)

    def _begin(self, request: DraftRequest, batch: Collection[str]) -> ModelDraft | None:
        """Begin a session's round. Returns None if the model is not worth running for it, or cannot run."""
        state = self._states[request.session_id]
        state.length.begin(request)
        self._prefill_policy.begin_round(request)
        token_s = self._step_budget.per_row_s(len(batch))
        if not state.length.worth_starting(request.max_tokens, token_s=token_s):
            return None
        return self._prepare(state, request.base_len, request.max_tokens, protected=batch)

    def _catch_up(self, prepared: Sequence[tuple[DraftRequest, ModelDraft]], max_wait_s: float) -> PrefillReport:
        """Run or queue the prefills that pay, shortest first."""
        duration_s, deferred = 0.0, set()
        for request, run in sorted(prepared, key=lambda pair: len(pair[1].sequence.pending)):
            session_id, load = request.session_id, request.load
            admitted = self._prefill_policy.admits(request, len(run.sequence.pending), far_behind=_is_far_behind(run))
            if not admitted or not _is_far_behind(run):
                self._prefill_queue.pop(session_id, None)
            elif load is not None and load.shares_processor:
                duration_s += self._prefill_within(run, min(load.prefill_wait_s, max_wait_s) - duration_s)
            else:
                self._prefill_queue[session_id] = run.state
            has_fixed_k = not request.prices.token_s
            if not admitted or (_is_far_behind(run) and not has_fixed_k):
                deferred.add(session_id)
        return PrefillReport(duration_s, frozenset(deferred))

    def _prefill_within(self, run: ModelDraft, budget_s: float) -> float:
        """Compute all but the last pending token, as far as the budget allows. Returns the seconds spent."""
        spent_s = 0.0
        while len(run.sequence.pending) > 1 and spent_s < budget_s and not run.stopped:
            affordable = max(MIN_PREFILL_TOKENS, self._step_budget.rows(budget_s - spent_s, 1, 1))
            rows = min(len(run.sequence.pending) - 1, affordable)
            step_s = engine_step(self._engine, [run], rows)
            self._prefill_policy.observe_prefill(rows, step_s)
            spent_s += step_s
        return spent_s

    def _start(self, request: DraftRequest, run: ModelDraft) -> ModelDraft:
        """Start a run with the tokens that the grammar forces."""
        run.state.update_processor(self._processors, request.base_len)
        run.append_forced()
        return run

    def _prepare(
        self, state: ModelSession, base_len: int, max_tokens: int, *, protected: Collection[str]
    ) -> ModelDraft | None:
        """Return None if the session has failed, exceeds the vocabulary, or does not fit the KV cache."""
        session = state.session
        if state.error is not None:
            return None
        cut = self._window.cut(session.prompt_len, base_len, session.images)
        view, view_len = cut.view(session), cut.num_kept(base_len)
        max_tokens = min(max_tokens, self._info.context_length - view_len)
        computed = self._cache.prepare(view, view_len, view_len + max_tokens, protected)
        if computed is None:
            return None
        pending = view.tokens[len(computed) : view_len]
        if max(pending) >= self._info.vocab_size:
            return None
        # Noise is indexed by output position, so the prompt's end shifts with the text, even below zero.
        prompt_len = session.prompt_len - cut.num_skipped
        sequence = DraftSequence(
            session.session_id, session.sampling, prompt_len, session.choice, len(computed), pending
        )
        return ModelDraft(
            state, sequence, computed, max_tokens, self._processors.ends(session.sampling), num_skipped=cut.num_skipped
        )

    def _draft(self, runs: Sequence[ModelDraft], budget_s: float) -> None:
        if self._loop is not None:
            looped, stepped = self._split_for_loop(runs)
            if looped:
                budget_s -= self._draft_loop(self._loop, looped, budget_s / 2 if stepped else budget_s)
            self._draft_steps(stepped, budget_s, None)
        elif runs and self._stepper is not None and not any(run.needs_full_sampler for run in runs):
            self._stepper.run_consecutively(partial(self._draft_steps, runs, budget_s, self._stepper))
        else:
            self._draft_steps(runs, budget_s, None)

    def _split_for_loop(self, runs: Sequence[ModelDraft]) -> tuple[list[ModelDraft], list[ModelDraft]]:
        """Return the runs for the device loop, whose pending tokens all fit its first step, and the others."""
        looped, stepped = [], []
        rows = 0
        for run in sorted(runs, key=lambda run: len(run.sequence.pending)):
            pending = len(run.sequence.pending)
            if not run.active:
                continue
            if run.needs_full_sampler or pending > MAX_CATCH_UP_TOKENS or rows + pending > self._step_tokens:
                stepped.append(run)
            else:
                looped.append(run)
                rows += pending
        return looped, stepped

    def _draft_loop(self, loop: DraftLoop, runs: Sequence[ModelDraft], budget_s: float) -> float:
        """Run as many steps as are expected to pay and to fit the budget, and return their duration in seconds."""
        budget = self._step_budget
        token_s = budget.per_row_s(len(runs))
        # A step on a GPU takes hardly longer for more rows, so every session uses the steps that any one needs.
        steps = max(run.state.length.planned_length(run.max_tokens - len(run.drafts), token_s) for run in runs)
        first_rows = sum(len(run.sequence.pending) for run in runs)
        while steps > 1 and budget.step_s(first_rows) + (steps - 1) * budget.step_s(len(runs)) > budget_s:
            steps -= 1
        lengths = [min(steps, run.max_tokens - len(run.drafts)) for run in runs]
        result = loop.run([run.sequence for run in runs], lengths)
        budget.observe((first_rows + sum(lengths) - len(runs)) // steps, result.duration_s / steps)
        for run, tokens, confidences in zip(runs, result.tokens, result.confidences, strict=True):
            run.apply_loop(tokens, confidences)
        return result.duration_s

    def _draft_steps(self, runs: Sequence[ModelDraft], budget_s: float, stepper: DraftStepper | None) -> None:
        steps = max((run.max_tokens - len(run.drafts) for run in runs), default=0)
        # Sessions that are up to date go first, and must not wait for those catching up.
        active = sorted(runs, key=lambda run: len(run.sequence.pending))
        for step in range(max((run.max_steps for run in runs), default=0)):
            values_s = [run.next_step_value_s() for run in active]
            min_value_s = self._step_budget.min_value_s(values_s)
            active = [run for run, value_s in zip(active, values_s, strict=True) if value_s >= min_value_s]
            if not active:
                return
            pending = [len(run.sequence.pending) for run in active]
            urgent_rows = sum(min(count, 1 + steps) for count in pending)
            rows = min(sum(pending), self._step_budget.rows(budget_s, max(1, steps - step), urgent_rows))
            if not rows:
                return
            fits = rows == sum(pending)
            duration_s = fast_step(stepper, active) if stepper and fits else engine_step(self._engine, active, rows)
            self._step_budget.observe(rows, duration_s)
            budget_s -= duration_s


def _is_far_behind(run: ModelDraft) -> bool:
    return len(run.sequence.pending) > MAX_CATCH_UP_TOKENS
