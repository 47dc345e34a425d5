"""A session that is drafted ahead: keeps its tree at the end of its text, and knows when the tree is due."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from paceline.drafters.branches import Branch, Branches
from paceline.drafters.interface import AheadRequest
from paceline.drafters.logits_processing import DraftProcessors
from paceline.drafters.model_drafts import MAX_CATCH_UP_TOKENS, ModelDraft, ModelSession
from paceline.drafters.window import Window
from paceline.engine.interface import ForkingEngine
from paceline.speculation.guesses import max_tokens_of
from paceline.types.draft_tree import DraftTree, Paths, pack_fractions


@dataclass(frozen=True, slots=True)
class TreeHost:
    """What trees share with the drafts that a model makes on request."""

    drafter: str
    engine: ForkingEngine
    step_tokens: int
    window: Window
    processors: DraftProcessors
    states: Mapping[str, ModelSession]
    prepare: Callable[[ModelSession, int], ModelDraft | None]  # for a length of the text; None if it cannot draft yet
    is_prefilling: Callable[[str], bool]
    fail: Callable[[ModelSession, Exception], None]


class FollowedSession:
    def __init__(self, host: TreeHost, request: AheadRequest) -> None:
        self.state = host.states[request.limits.session_id]
        self.branches: Branches | None = None  # None while the model prefills, or has no room
        self._host = host
        self._text_len = len(self.state.session.tokens)
        self.has_changed = True
        self._last_due_s = -math.inf
        self._schedule = request.schedule
        self.due_s = request.schedule.due_s
        self.renew(request)

    def is_due_soon(self, now: float, step_s: float) -> bool:
        return self.due_s < now + max(step_s, self._schedule.interval_s / 2)

    def renew(self, request: AheadRequest) -> None:
        self.request = request
        prices = request.limits.prices
        self._row_costs = pack_fractions(map(prices.cost, prices.rows_s))
        self._max_draft_tokens = max_tokens_of(request.limits, self._host.engine.info.model_id)
        self._may_plant = self._max_draft_tokens > 0
        if not self._may_plant:
            self.drop_tree()

    def catch_up(self) -> int:
        """Apply the tokens that were committed since the last call, and return their number."""
        if self._schedule is not self.request.schedule:
            self._schedule = self.request.schedule
            self.due_s = self._schedule.next_due_s(self._last_due_s)
        session = self.state.session
        committed = session.tokens[self._text_len :]
        if committed:
            self._text_len += len(committed)
            self.has_changed = True
            if self.branches is not None:
                self._commit(self.branches, committed)
        if self.branches is None and self._may_plant and not self._host.is_prefilling(session.session_id):
            self._plant()
        return len(committed)

    def extend(self, branch: Branch) -> None:
        if self.branches is not None:  # another of its branches may have failed
            self.branches.extend(branch)
            self.has_changed = True

    def take_tree(self, now: float, step_s: float, chain_step_s: float) -> DraftTree:
        """``chain_step_s`` is what a step would take without branches."""
        if self.is_due_soon(now, step_s):  # a tree that is finished early does not replace the one for this step
            self._last_due_s = max(self.due_s, now - step_s)
            self.due_s = self._schedule.next_due_s(self._last_due_s)
        self.has_changed = False
        if self.branches is None:
            return DraftTree(self._text_len, (), self._row_costs)
        paths = Paths(
            self._host.drafter, self._host.engine.info.model_id, self._max_draft_tokens, *self.branches.pack()
        )
        return DraftTree(self._text_len, (paths,), self._row_costs, max(1, round(1e6 * chain_step_s)))

    def drop_tree(self) -> None:
        if self.branches is not None:
            self.branches.close()
            self.branches = None

    def fail(self, error: Exception) -> None:
        self.drop_tree()
        self._host.fail(self.state, error)

    def _commit(self, branches: Branches, tokens: list[int]) -> None:
        host = self._host
        cut = host.window.cut(self.state.session.prompt_len, self._text_len)
        if cut.length != branches.num_skipped or max(tokens) >= host.engine.info.vocab_size:
            self.drop_tree()
            return
        branches.commit(tokens)
        if branches.is_out_of_room or branches.lag > min(MAX_CATCH_UP_TOKENS, host.step_tokens):
            self.drop_tree()
        elif self.state.logits_processor is not None:
            self.state.update_processor(host.processors, self._text_len)

    def _plant(self) -> None:
        host = self._host
        session = self.state.session
        run = host.prepare(self.state, self._text_len)
        if run is None:
            # An attempt reads the whole text, which is too slow to repeat in every step. Wait for a renewal.
            self._may_plant = host.is_prefilling(session.session_id)
            return
        self.state.update_processor(host.processors, self._text_len)
        last_position = run.position(session.prompt_len + session.sampling.max_tokens - 1)  # it needs no draft
        max_len = min(last_position, host.engine.info.context_length)
        # A grammar's matcher would have to replay every branch in every step.
        max_branches = self.request.max_branches if session.sampling.grammar is None else 1
        self.branches = Branches(host.engine, run, max_len=max_len, max_branches=max_branches)
