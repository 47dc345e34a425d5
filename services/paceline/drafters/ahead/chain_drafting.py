"""Drafting ahead without branches, for a model that translates its drafts or cannot fork its KV cache.

Each session has one ordinary draft, its *chain*. It grows by a step in every pass, and starts again from the end of
the text when the text contradicts it or reaches its end.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from operator import attrgetter

from paceline.common.types.draft_tree import Paths
from paceline.common.types.messages import EMPTY_PROPOSAL
from paceline.common.types.params import MAX_DRAFT_TOKENS
from paceline.drafters.ahead.delivery import is_due, take_due
from paceline.drafters.ahead.followed_session import AheadHost
from paceline.drafters.ahead.lookup_paths import path_length
from paceline.drafters.ahead.pass_sizer import PassSizer
from paceline.drafters.interface import AheadRequest, AheadResult, DraftedRow, DraftedTrees, DraftRequest
from paceline.drafters.model_drafts import ModelDraft, engine_step, fast_step
from paceline.engine.interface import DraftStepper
from paceline.speculation.guesses import max_tokens_of
from paceline.speculation.step_budget import StepBudget
from paceline.speculation.tree_timing import TreeTimer

Clock = Callable[[], float]
MIN_SURVIVAL = 0.03  # a chain rests while the text is less likely than this to reach its end


class _Chain:
    def __init__(self, host: AheadHost, request: AheadRequest) -> None:
        self.state = host.states[request.limits.session_id]
        self.timer = TreeTimer(request.schedule)
        self.draft: ModelDraft | None = None
        self.survival = 0.0  # the probability that the text follows all of it; 0 if it cannot grow
        self._host = host
        self._text = self.state.session.tokens
        self._text_len = len(self._text)
        self._base_len = 0  # the length of the text that ``draft`` continues
        self._lead = EMPTY_PROPOSAL  # the part of ``draft`` beyond the text
        self.renew(request)

    def renew(self, request: AheadRequest) -> None:
        self.request = request
        self.has_changed = True
        self._row_costs = request.row_costs()
        self._max_draft_tokens = max_tokens_of(request.limits, self._host.engine.info.model_id)
        self._may_start = self._max_draft_tokens > 0
        if not self._may_start:
            self.drop()

    def follow(self) -> int:
        """Take in the tokens and the schedule that have arrived since the last pass. Return the number of tokens."""
        if (schedule := self.request.schedule) is not self.timer.schedule:
            self.timer = TreeTimer(schedule, self.timer.last_due_s)
        num_committed = len(self._text) - self._text_len
        if num_committed:
            self._text_len += num_committed
            self.update()
            if not self._lead.tokens:
                self.drop()
        if self.draft is None and self._may_start:
            self._start()
        return num_committed

    def update(self) -> None:
        """Compare the draft with the text after either has grown. A translation may also change its last tokens."""
        self.has_changed = True
        draft = self.draft
        if draft is None:
            return
        depth = self._text_len - self._base_len
        if draft.drafts[:depth] != self._text[self._base_len : self._text_len]:
            self.drop()
            return
        whole = draft.proposal(self._host.drafter, self._host.engine.info.model_id)
        self._lead = replace(whole, tokens=whole.tokens[depth:], confidence=whole.confidence[depth:])
        can_grow = draft.active and len(self._lead.tokens) < path_length(self._max_draft_tokens)
        self.survival = math.prod(self._lead.confidence) if can_grow else 0.0

    def drop(self) -> None:
        self.draft = None
        self.survival = 0.0
        self._lead = EMPTY_PROPOSAL

    def take_row(self) -> DraftedRow:
        self.has_changed = False
        if not self._lead.tokens:
            return DraftedRow(self.request, self._text_len, self._row_costs)
        paths = Paths.of(self._lead, self._max_draft_tokens)
        return DraftedRow.of(self.request, self._text_len, self._row_costs, paths)

    def _start(self) -> None:
        session = self.state.session
        num_remaining = session.prompt_len + session.sampling.max_tokens - self._text_len
        max_tokens = min(MAX_DRAFT_TOKENS, num_remaining - 1)  # the last token needs no draft
        if max_tokens <= 0 or self._host.is_prefilling(session.session_id):
            return
        self.draft = self._host.start_chain(DraftRequest(session.session_id, self._text_len, max_tokens))
        self._base_len = self._text_len
        # A failed attempt reads the whole text, which is too slow to repeat in every step. Wait for a renewal.
        self._may_start = self.draft is not None or self._host.is_prefilling(session.session_id)
        self.update()


class ChainDrafting:
    """Has the interface of ``AheadDrafting``."""

    def __init__(self, host: AheadHost, stepper: DraftStepper | None, step_times: StepBudget) -> None:
        self.pending = False
        self._host = host
        self._stepper = stepper
        self._step_times = step_times
        self._sizer = PassSizer()
        self._chains: dict[str, _Chain] = {}
        self._num_nodes = 0  # this and the next: in the current run
        self._num_committed = 0

    def forget(self, session_id: str) -> None:
        self._chains.pop(session_id, None)

    def abandon_pass(self) -> None:
        """No pass outlasts its run."""

    def drop_trees(self) -> bool:
        """Stop all chains, because a session may be evicted next. They have no KV pages of their own to free."""
        for chain in self._chains.values():
            chain.drop()
        return False

    def run(self, requests: Sequence[AheadRequest], clock: Clock, interrupted: Callable[[], bool]) -> AheadResult:
        self.pending = False
        self._num_nodes = 0
        self._num_committed = 0
        self._chains = {request.limits.session_id: self._chain_for(request) for request in requests}
        if not requests:
            return AheadResult()
        chains = self._chains.values()
        if self._stepper is None or any(chain.state.logits_processor for chain in chains):
            self._run_passes(clock, interrupted)
        else:
            self._stepper.run_consecutively(partial(self._run_passes, clock, interrupted))
        now = clock()
        pass_s = self._sizer.shortest_pass_s
        rows = []
        if not self.pending or is_due(chains, now, pass_s):
            due = take_due(chains, now, pass_s, is_growing=self.pending)
            rows = [chain.take_row() for chain in due if chain.has_changed]
        step_s = self._step_times.measured_step_s(len(requests))
        return AheadResult(
            DraftedTrees(rows, max(1, round(1e6 * step_s)), now),
            self._num_nodes,
            needed_s=self._num_committed * step_s / len(requests),
        )

    def _chain_for(self, request: AheadRequest) -> _Chain:
        chain = self._chains.get(request.limits.session_id) or _Chain(self._host, request)
        if chain.request is not request:
            chain.renew(request)
        return chain

    def _run_passes(self, clock: Clock, interrupted: Callable[[], bool]) -> None:
        chains = self._chains.values()
        while True:
            began_s = clock()
            self._num_committed += sum(chain.follow() for chain in chains)
            growing = self._choose()
            self.pending = bool(growing)
            if not growing:
                return
            step_s = self._step(growing)
            now = clock()
            self._sizer.observe(step_s, max(0.0, now - began_s - step_s), len(growing))
            if interrupted() or is_due(chains, now, self._sizer.shortest_pass_s):
                return

    def _choose(self) -> dict[_Chain, ModelDraft]:
        """Return the likeliest chains that fit into one step."""
        chosen: dict[_Chain, ModelDraft] = {}
        num_rows = 0
        for chain in sorted(self._chains.values(), key=attrgetter("survival"), reverse=True):
            if chain.draft is None or chain.survival < MIN_SURVIVAL:
                break
            num_rows += len(chain.draft.sequence.pending)
            if chosen and num_rows > self._host.step_tokens:
                break
            chosen[chain] = chain.draft
        return chosen

    def _step(self, growing: dict[_Chain, ModelDraft]) -> float:
        """Return the model's time in seconds."""
        drafts = list(growing.values())
        num_pending = sum(len(draft.sequence.pending) for draft in drafts)
        num_rows = min(num_pending, self._host.step_tokens)  # a grammar may force more
        if self._stepper is None or num_rows < num_pending or any(draft.needs_full_sampler for draft in drafts):
            step_s = engine_step(self._host.engine, drafts, num_rows)
        else:
            step_s = fast_step(self._stepper, drafts)
        self._step_times.observe(num_rows, step_s)
        self._num_nodes += len(drafts)
        for chain in growing:
            if chain.state.error is not None:
                chain.drop()
                self._host.fail(chain.state, chain.state.error)
            chain.update()
        return step_s
