"""Drafting ahead: a draft model keeps extending each session's tree while the verifier decodes on.

Every step applies the new commits, and then extends the likeliest nodes of all trees. More branches cover more
rejections, but slow the step down and so shorten the trees. Their number therefore follows the measured step time.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial
from heapq import heapify, heappop, heappush

from paceline.drafters.branches import Branch
from paceline.drafters.followed_session import FollowedSession, TreeHost
from paceline.drafters.interface import AheadRequest, AheadResult
from paceline.engine import isolation
from paceline.engine.interface import RUNNERS_UP, DraftStepper, Slice, StepPlan
from paceline.sampling.alternatives import runners_up_of
from paceline.speculation.cost import MAX_SLOWDOWN
from paceline.speculation.step_budget import StepBudget
from paceline.types.moving_average import Ema

STEP_SLACK = 1.4  # branches may lengthen the shortest possible step by this factor
MIN_STEPS_PER_INTERVAL = 6.0  # or further, while this many steps fit into one of the verifier's
INITIAL_WIDTH = 2.0
WIDTH_GAIN = 0.1  # exponent of the correction after each step

Clock = Callable[[], float]
_Chosen = list[tuple[FollowedSession, Branch]]


class AheadDrafting:
    """Runs in the drafter's thread. ``step_times`` are those of drafts on request."""

    def __init__(self, host: TreeHost, stepper: DraftStepper | None, step_times: StepBudget) -> None:
        self.pending = False
        self._host = host
        self._stepper = stepper
        self._step_times = step_times
        self._sessions: dict[str, FollowedSession] = {}
        self._width = INITIAL_WIDTH  # branches per session and step
        self._step_s = Ema(0.2)  # wall time, which includes the bookkeeping
        self._num_nodes = 0  # this and the next two: in the current run
        self._num_branches = 0
        self._num_committed = 0

    def forget(self, session_id: str) -> None:
        """Stop a session's work, after which its own KV cache may be written again."""
        if (session := self._sessions.pop(session_id, None)) is not None:
            session.drop_tree()

    def drop_trees(self) -> bool:
        """Free the KV pages of all branches, and return whether there were any."""
        planted = [session for session in self._sessions.values() if session.branches is not None]
        for session in planted:
            session.drop_tree()
        return bool(planted)

    def run(self, requests: Sequence[AheadRequest], clock: Clock, interrupted: Callable[[], bool]) -> AheadResult:
        self.pending = False
        self._num_nodes = self._num_branches = self._num_committed = 0
        self._follow(requests)
        if not requests:
            return AheadResult()
        if self._stepper is None or any(session.state.logits_processor for session in self._sessions.values()):
            self._run_steps(None, clock, interrupted)
        else:
            self._stepper.run_consecutively(partial(self._run_steps, self._stepper, clock, interrupted))
        now = clock()
        step_s = self._step_s.get(0.0)
        chain_step_s = self._step_times.measured_step_s(len(requests))
        trees = []
        if not self.pending or self._is_due(now):
            # Those of other verifiers stay, unless they are due soon enough to share the message.
            due = [
                session for session in self._sessions.values() if session.is_due_soon(now, step_s) or not self.pending
            ]
            trees = [
                (session.request, session.take_tree(now, step_s, chain_step_s))
                for session in due
                if session.has_changed
            ]
        needed_s = self._num_committed * chain_step_s / len(requests)
        return AheadResult(trees, self._num_nodes, self._num_branches, needed_s)

    def _follow(self, requests: Sequence[AheadRequest]) -> None:
        by_session = {request.limits.session_id: request for request in requests}
        for session_id in [session_id for session_id in self._sessions if session_id not in by_session]:
            self.forget(session_id)
        for session_id, request in by_session.items():
            if session_id not in self._sessions:
                self._sessions[session_id] = FollowedSession(self._host, request)
                self._sessions[session_id].catch_up()
            elif self._sessions[session_id].request is not request:
                self._sessions[session_id].renew(request)

    def _run_steps(self, stepper: DraftStepper | None, clock: Clock, interrupted: Callable[[], bool]) -> None:
        sessions = list(self._sessions.values())
        interval_s = min(session.request.schedule.interval_s for session in sessions)
        goal_s = max(STEP_SLACK * self._step_times.measured_step_s(1), interval_s / MIN_STEPS_PER_INTERVAL)
        while True:
            started_s = clock()
            for session in sessions:
                self._num_committed += session.catch_up()
            max_branches = round(self._width * len(sessions))
            chosen = self._choose(sessions, max_branches)
            self.pending = bool(chosen)
            if not chosen:
                return
            self._step(chosen, stepper)
            now = clock()
            self._observe_step(now - started_s, goal_s, was_full=len(chosen) == max_branches)
            if interrupted() or self._is_due(now):
                return

    def _is_due(self, now: float) -> bool:
        """Whether a tree would be late after another step."""
        step_end_s = now + self._step_s.get(0.0)
        return any(session.has_changed and session.due_s < step_end_s for session in self._sessions.values())

    def _choose(self, sessions: Sequence[FollowedSession], max_branches: int) -> _Chosen:
        """Take the likeliest nodes, whichever sessions have them."""
        heap = [
            (session.branches.next_surprise(), index, session.branches)
            for index, session in enumerate(sessions)
            if session.branches is not None
        ]
        heapify(heap)
        chosen: _Chosen = []
        num_free_rows = self._host.step_tokens
        num_runners_up = min(RUNNERS_UP, round(self._width) - 1)
        while heap and heap[0][0] < math.inf and len(chosen) < max_branches:
            _, index, branches = heappop(heap)
            branch = branches.take(num_free_rows, num_runners_up)
            if branch is not None:
                chosen.append((sessions[index], branch))
                num_rows = len(branch.sequence.pending)
                num_free_rows -= num_rows
                self._num_branches += num_rows > 1
                if num_runners_up:
                    heappush(heap, (branches.next_surprise(), index, branches))
        return chosen

    def _step(self, chosen: _Chosen, stepper: DraftStepper | None) -> None:
        num_rows = sum([len(branch.sequence.pending) for _, branch in chosen])
        if stepper is None or any(session.state.logits_processor for session, _ in chosen):
            duration_s = self._engine_step(chosen)
        else:
            duration_s = stepper.step([branch.sequence for _, branch in chosen])
            for session, branch in chosen:
                if branch.sequence.sampled < 0:
                    session.fail(FloatingPointError("the logits are not finite"))
                else:
                    session.extend(branch)
        self._step_times.observe(num_rows, duration_s)
        self._num_nodes += len(chosen)

    def _engine_step(self, chosen: _Chosen) -> float:
        result = isolation.step(self._host.engine, StepPlan(0, tuple([_slice(*item) for item in chosen])))
        confidences = result.confidences or (None,) * len(chosen)
        for index, (session, branch) in enumerate(chosen):
            if result.errors and (error := result.errors[index]) is not None:
                session.fail(error)
                continue
            sequence = branch.sequence
            sequence.sampled = result.samples[index][0]
            if sequence.sampled < 0:  # its options allow no token
                continue
            sequence.confidence = confidences[index] or 0.0
            if sequence.num_runners_up:
                sequence.runners_up = runners_up_of(result.distributions[index][0], sequence.sampled)
            session.extend(branch)
        return result.duration_s

    def _observe_step(self, step_s: float, goal_s: float, *, was_full: bool) -> None:
        if step_s <= 0:
            return
        step_s = min(step_s, MAX_SLOWDOWN * self._step_s.get(step_s))
        self._step_s.add(step_s)
        has_only_chains = round(self._width) == 1  # which never fill a step
        if was_full or has_only_chains or step_s > goal_s:
            self._width = max(1.0, self._width * (goal_s / step_s) ** WIDTH_GAIN)


def _slice(session: FollowedSession, branch: Branch) -> Slice:
    sequence = branch.sequence
    rows = len(sequence.pending)
    return session.state.step_slice(sequence, branch.tokens, rows, samples=True, num_runners_up=sequence.num_runners_up)
