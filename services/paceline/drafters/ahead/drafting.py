"""A draft model keeps extending each session's tree while the verifier decodes on.

Every *pass* applies the new commits, and then extends the likeliest nodes of all trees in one call of the model. On a
GPU that call runs several steps, so that the host neither waits for each token nor repeats its bookkeeping for it.
The next pass begins before the trees are handed over, so the GPU computes while they are packed and sent.
"""

from collections.abc import Callable, Sequence
from functools import partial
from operator import attrgetter
from typing import NamedTuple

import numpy as np

from paceline.common.types.messages import Proposer
from paceline.drafters.ahead.delivery import is_due, take_due
from paceline.drafters.ahead.followed_session import NO_TREE, AheadHost, FollowedSession
from paceline.drafters.ahead.forest import CPU_CUTOFFS, DEVICE_CUTOFFS, Forest
from paceline.drafters.ahead.pass_sizer import PassSizer
from paceline.drafters.ahead.single_steps import engine_step, fast_step
from paceline.drafters.interface import AheadRequest, AheadResult, DraftedRow, DraftedTrees
from paceline.drafters.model_drafts import MAX_CATCH_UP_TOKENS
from paceline.engine.chains import ChainBatch, Chains, ChainStepper, Ints
from paceline.engine.interface import RUNNERS_UP, DraftStepper, ForkingEngine
from paceline.speculation.step_budget import StepBudget
from paceline.speculation.tree_timing import TreeTimer

Clock = Callable[[], float]
_DUE_S = attrgetter("due_s")
_TIMER = attrgetter("timer")
_PROCESSOR = attrgetter("state.logits_processor")


class _Pass(NamedTuple):
    sessions: list[FollowedSession]
    rows: Ints
    batch: ChainBatch
    finish: Callable[[], Chains] | None  # None if the model has yet to run its single step
    has_processors: bool
    is_full: bool
    num_removed: int  # see ``Forest``
    host_s: float
    started_s: float  # on the model


class AheadDrafting:
    """Runs in the drafter's thread. ``step_times`` are those of drafts on request."""

    def __init__(
        self, host: AheadHost, chain_stepper: ChainStepper | None, stepper: DraftStepper | None, step_times: StepBudget
    ) -> None:
        self.pending = False
        self._host = host
        self._chain_stepper = chain_stepper
        self._stepper = stepper
        self._step_times = step_times
        cutoffs = CPU_CUTOFFS if chain_stepper is None else DEVICE_CUTOFFS
        assert isinstance(host.engine, ForkingEngine), host.engine
        self._forest = Forest(host.engine, min(MAX_CATCH_UP_TOKENS, host.step_tokens), cutoffs)
        self._sizer = PassSizer()
        self._sessions: dict[str, FollowedSession] = {}
        self._requests: Sequence[AheadRequest] | None = ()  # that ``_sessions`` follow; None if they may differ
        self._by_tree: dict[int, FollowedSession] = {}
        self._running: _Pass | None = None  # between runs
        self._num_nodes = 0  # this and the next: in the current run
        self._num_committed = 0

    def forget(self, session_id: str) -> None:
        """Stop a session's work, after which its own KV cache may be written again."""
        if (session := self._sessions.pop(session_id, None)) is not None:
            session.drop_tree()
            self.abandon_pass()
            self._requests = None
            self._index_trees()

    def abandon_pass(self) -> None:
        """Call this before other work on the engine. The next run repeats the step that was under way."""
        self._running = None

    def drop_trees(self) -> bool:
        """Free the KV pages of all branches, and return whether there were any."""
        planted = [session for session in self._sessions.values() if session.tree != NO_TREE]
        for session in planted:
            session.drop_tree()
        return bool(planted)

    def run(self, requests: Sequence[AheadRequest], clock: Clock, interrupted: Callable[[], bool]) -> AheadResult:
        self.pending = False
        self._num_nodes = self._num_committed = 0
        num_earlier_branches = self._forest.num_branches
        if requests != self._requests:
            self._follow(requests)
        if not requests:
            return AheadResult()
        if self._stepper is None or any(session.state.logits_processor for session in self._sessions.values()):
            self._run_passes(clock, interrupted)
        else:
            self._stepper.run_consecutively(partial(self._run_passes, clock, interrupted))
        now = clock()
        rows = []
        if not self.pending or self._is_due(now):
            due = take_due(self._sessions.values(), now, self._sizer.shortest_pass_s, is_growing=self.pending)
            if self.pending and self._chain_stepper is not None:
                self._running = self._start_pass(clock)
            rows = self._pack([session for session in due if session.has_changed])
        chain_step_s = self._step_times.measured_step_s(len(requests))
        return AheadResult(
            DraftedTrees(rows, max(1, round(1e6 * chain_step_s)), now),
            self._num_nodes,
            self._forest.num_branches - num_earlier_branches,
            self._num_committed * chain_step_s / len(requests),
        )

    def _run_passes(self, clock: Clock, interrupted: Callable[[], bool]) -> None:
        while True:
            running, self._running = self._running, None
            if running is None or running.num_removed != self._forest.num_removed:  # its rows may have been freed
                running = self._start_pass(clock)
            self.pending = running is not None
            if running is None:
                return
            now = self._finish_pass(running, clock)
            if interrupted() or self._is_due(now):
                return

    def _start_pass(self, clock: Clock) -> _Pass | None:
        """Return None if no tree can grow."""
        forest = self._forest
        sizer = self._sizer
        began_s = clock()
        self._apply_commits()
        self._plant()
        max_branches = round(sizer.width * len(self._sessions))
        num_runners_up = min(RUNNERS_UP, round(sizer.width) - 1)
        while len(rows := forest.choose(max_branches, self._host.step_tokens, may_branch=num_runners_up > 0)):
            sessions = [self._by_tree[tree] for tree in set(forest.trees_of(rows))]
            has_processors = any(map(_PROCESSOR, sessions))
            stepper = None if has_processors else self._chain_stepper
            first = min(map(_TIMER, sessions), key=_DUE_S)
            num_steps = sizer.num_steps(first.due_s - began_s, first.schedule.next_commits_s - began_s)
            rows, batch = forest.batch(rows, num_steps if stepper else 1, num_runners_up)
            if len(rows):  # otherwise they have all stopped for lack of KV pages
                now = clock()
                finish = stepper.start(batch, clock) if stepper else None
                return _Pass(
                    sessions=sessions,
                    rows=rows,
                    batch=batch,
                    finish=finish,
                    has_processors=has_processors,
                    is_full=len(rows) == max_branches,
                    num_removed=forest.num_removed,
                    host_s=now - began_s,
                    started_s=now,
                )
        return None

    def _finish_pass(self, running: _Pass, clock: Clock) -> float:
        """Return the time."""
        rows = running.rows
        batch = running.batch
        # On a GPU, this housekeeping overlaps the first step.
        for session in running.sessions:
            session.has_changed = True
            if session.text_len >= session.calibration_len:
                session.calibrate()
        self._forest.free_stale_spares()
        best_step_s = self._step_times.measured_step_s(1)
        resumed_s = clock()
        overlapped_s = min(resumed_s - running.started_s, best_step_s) if running.finish else 0.0
        chains, errors = self._run_model(running)
        computed_s = clock()
        self._forest.extend(rows, batch.lengths, chains)
        for index, error in errors.items():
            self._by_tree[self._forest.trees_of(rows)[index]].fail(error)

        num_nodes = sum(batch.lengths.tolist())
        num_computed = len(batch.pending) + num_nodes - len(rows)
        self._num_nodes += num_nodes
        model_s = overlapped_s + computed_s - resumed_s
        duration_s = chains.duration_s
        late_s = 0.0  # the device waited for the host, whose work between steps grows with the rows
        if running.finish is not None:
            duration_s = min(model_s, duration_s or model_s)
            late_s = model_s - duration_s
            model_s = duration_s
        self._step_times.observe(num_computed // batch.num_steps, duration_s / batch.num_steps)
        now = clock()
        host_s = running.host_s + now - running.started_s - model_s
        self._sizer.observe(model_s / batch.num_steps, host_s, num_nodes / batch.num_steps)
        self._sizer.adapt_width(
            len(rows),
            running.host_s + late_s + now - computed_s,
            best_step_s=best_step_s,
            interval_s=running.sessions[0].timer.schedule.interval_s,
            was_full=running.is_full,
        )
        return now

    def _follow(self, requests: Sequence[AheadRequest]) -> None:
        by_session = {request.limits.session_id: request for request in requests}
        for session_id in [session_id for session_id in self._sessions if session_id not in by_session]:
            self.forget(session_id)
        for session_id, request in by_session.items():
            if session_id not in self._sessions:
                self._sessions[session_id] = FollowedSession(self._host, self._forest, request)
            elif self._sessions[session_id].request is not request:
                self._sessions[session_id].renew(request)
        self._requests = tuple(requests)
        self._plant()

    def _apply_commits(self) -> None:
        """Take in the tokens and schedules that have arrived since the last pass."""
        vocab_size = self._host.engine.info.vocab_size
        max_count = self._forest.max_lag
        trees = []
        counts = []
        tokens = []
        timer = None
        for session in self._sessions.values():
            schedule = session.request.schedule
            if schedule is not session.timer.schedule:
                if timer is None or schedule is not timer.schedule:
                    timer = TreeTimer(schedule, session.timer.last_due_s)
                session.timer = timer
            committed = session.tokens[session.text_len :]
            if not committed:
                continue
            count = len(committed)
            self._num_committed += count
            session.text_len += count
            session.has_changed = True
            if count > max_count:
                session.overtake(count)
            elif session.text_len > session.max_text_len or max(committed) >= vocab_size:
                session.drop_tree()
            if session.tree != NO_TREE:
                trees.append(session.tree)
                counts.append(count)
                tokens += committed
        if trees:
            for tree in self._forest.commit(np.array(trees), np.array(counts), np.array(tokens)):
                self._by_tree[tree].drop_tree()

    def _plant(self) -> None:
        for _ in range(2):  # making room for one tree may drop the others
            bare = [session for session in self._sessions.values() if session.tree == NO_TREE and session.may_plant]
            bare = [session for session in bare if session.text_len >= session.resume_len]
            if not bare:
                return
            for session in bare:
                session.plant()
            self._index_trees()

    def _index_trees(self) -> None:
        self._by_tree = {session.tree: session for session in self._sessions.values()}

    def _run_model(self, running: _Pass) -> tuple[Chains, dict[int, Exception]]:
        """Also return the errors, by index in the batch."""
        rows = running.rows
        batch = running.batch
        if running.finish is not None:
            chains = running.finish()
        elif self._stepper is not None and not running.has_processors:
            chains = fast_step(self._stepper, batch)
        else:
            for session in filter(_PROCESSOR, running.sessions):
                session.state.update_processor(self._host.processors, session.text_len)
            slices = []
            for row, tree, sequence in zip(rows, self._forest.trees_of(rows), batch.filled_sequences(), strict=True):
                state = self._by_tree[tree].state
                drafts = self._forest.drafts_of(row) if state.logits_processor is not None else ()
                count = len(sequence.pending)
                slices.append(
                    state.step_slice(sequence, drafts, count, samples=True, num_runners_up=batch.num_runners_up)
                )
            return engine_step(self._host.engine, batch, slices)
        failed, _ = (chains.tokens < 0).nonzero()
        return chains, {index: FloatingPointError("the logits are not finite") for index in failed.tolist()}

    def _is_due(self, now: float) -> bool:
        return is_due(self._sessions.values(), now, self._sizer.shortest_pass_s)

    def _pack(self, sessions: Sequence[FollowedSession]) -> list[DraftedRow]:
        proposer = Proposer(self._host.drafter, self._host.engine.info.model_id)
        packed = self._forest.pack()
        rows: list[DraftedRow] = []
        for session in sessions:
            session.has_changed = False
            request, position, row_costs = session.request, session.text_len, session.row_costs
            if session.tree == NO_TREE:
                rows.append(DraftedRow(request, position, row_costs))
            else:
                tokens, confidences = packed[session.tree]
                limit = session.max_draft_tokens
                rows.append(DraftedRow(request, position, row_costs, proposer, limit, tokens, confidences))
        return rows
