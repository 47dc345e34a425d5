"""A session that is drafted ahead: its standing request, and the rare events in the life of its tree."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from paceline.drafters.ahead.forest import Forest
from paceline.drafters.interface import AheadRequest, DraftRequest
from paceline.drafters.logits_processing import DraftProcessors
from paceline.drafters.model_drafts import ModelDraft, ModelSession
from paceline.drafters.window import Window
from paceline.engine.interface import PagedEngine
from paceline.engine.kv_cache.sizes import PAGE
from paceline.speculation.guesses import max_tokens_of
from paceline.speculation.tree_timing import TreeTimer

NO_TREE = -1
PAUSE_TOKENS = 6  # more than the rounds between two long lookups commit
MIN_CALIBRATION_TOKENS = 8  # between calibrations, which become rarer as the output grows
MAX_CALIBRATION_TOKENS = 64


@dataclass(frozen=True, slots=True)
class AheadHost:
    """What trees and chains share with the drafts that a model makes on request."""

    drafter: str
    engine: PagedEngine
    step_tokens: int
    states: Mapping[str, ModelSession]
    is_prefilling: Callable[[str], bool]
    fail: Callable[[ModelSession, Exception], None]
    start_chain: Callable[[DraftRequest], ModelDraft | None]  # None if the model cannot draft yet
    # Only for trees:
    prepare: Callable[[ModelSession, int], ModelDraft | None]  # for a length of the text; None if it cannot draft yet
    window: Window
    processors: DraftProcessors


class FollowedSession:
    def __init__(self, host: AheadHost, forest: Forest, request: AheadRequest) -> None:
        self.state = host.states[request.limits.session_id]
        self.tokens = self.state.session.tokens
        self.text_len = len(self.tokens)  # that the tree continues
        self.tree = NO_TREE  # while the model prefills, or has no room
        self.calibration_len = 0  # the length of the text at which ``calibrate`` is due
        self.resume_len = 0  # no tree is planted for a shorter text
        self.has_changed = True
        self.timer = TreeTimer(request.schedule)
        self._host = host
        self._forest = forest
        self._computed: list[int] = []  # see DraftKvCache.prepare
        self.max_text_len = 0  # beyond it, the model's window moves
        self._overtaken_until = 0
        self._planted_len = 0
        self._planted_pending: list[int] = []
        self.renew(request)

    def renew(self, request: AheadRequest) -> None:
        self.request = request
        self.row_costs = request.row_costs()
        self.max_draft_tokens = max_tokens_of(request.limits, self._host.engine.info.model_id)
        self.may_plant = self.max_draft_tokens > 0
        if not self.may_plant:
            self.drop_tree()

    def plant(self) -> None:
        host = self._host
        session = self.state.session
        if host.is_prefilling(session.session_id):
            return
        run = host.prepare(self.state, self.text_len)
        if run is None:
            # An attempt reads the whole text, which is too slow to repeat in every step. Wait for a renewal.
            self.may_plant = host.is_prefilling(session.session_id)
            return
        self._computed = run.computed
        self._planted_len = self.text_len
        self._planted_pending = list(run.sequence.pending)
        self.max_text_len = run.num_skipped + host.window.max_len
        last_position = run.position(session.prompt_len + session.sampling.max_tokens - 1)  # it needs no draft
        self.tree = self._forest.plant(
            run.sequence,
            run.computed[-PAGE:],
            ends=run.ends,
            max_len=min(last_position, host.engine.info.context_length),
            # A grammar's matcher would have to replay every branch in every step.
            max_branches=self.request.max_branches if session.sampling.grammar is None else 1,
        )
        self.state.update_processor(host.processors, self.text_len)
        self.calibrate()

    def calibrate(self) -> None:
        self._forest.calibrate(self.tree, self.state.length)
        num_output_tokens = self.text_len - self.state.session.prompt_len
        interval = min(max(MIN_CALIBRATION_TOKENS, num_output_tokens // 2), MAX_CALIBRATION_TOKENS)
        self.calibration_len = self.text_len + interval

    def overtake(self, num_committed: int) -> None:
        """The text has leapt beyond the tree. While lookups keep doing that, the model would only prefill."""
        self.drop_tree()
        if self.text_len - num_committed < self._overtaken_until:
            self.resume_len = self.text_len + PAUSE_TOKENS
        self._overtaken_until = self.text_len + PAUSE_TOKENS

    def drop_tree(self) -> None:
        """Hand the session's own sequence back, with the text that it has computed."""
        if self.tree != NO_TREE:
            self._forest.calibrate(self.tree, self.state.length)
            num_new = self._forest.remove(self.tree) - len(self._computed)
            self._computed += (self._planted_pending + self.tokens[self._planted_len :])[:num_new]
            self.tree = NO_TREE

    def fail(self, error: Exception) -> None:
        self.drop_tree()
        self._host.fail(self.state, error)
