"""A cluster, event by event: every request, every step, and every session's luck with its drafts.

    a request ─▶ the verifier with the fewest sessions, or the queue, which it leaves when its patience ends
    a verifier ─▶ asks for drafts ─▶ waits for the draft pool's run ─▶ a step ─▶ asks for drafts …

A verifier's sessions are spread over all draft workers, so the pool is one batch server whose work is divided. Rows are
shared out as ``verifier.schedule`` does: answers, their drafts, then prompts. K is chosen for a step as a whole.

Left out: two cohorts, prompts computed while drafts are awaited (both make a real cluster faster), the pacing of
prompts and preemption. The sessions of a verifier that goes move with their prefixes, as where there is a cache tier.
"""

from __future__ import annotations

import heapq
import math
from collections import deque
from dataclasses import dataclass, field
from itertools import count
from operator import sub

import numpy as np

from paceline.scaling.planning.settings import Curves
from paceline.scaling.planning.signals import Activity
from paceline.scaling.simulator.scenario import Latencies, Scenario, best_k
from paceline.scaling.simulator.workload import Arrivals

REVIEW = 32  # steps for which a K holds; one of them drafts a token in any case, as sessions probe
LUCK = 1 << 15  # rounds drawn at a time


@dataclass(slots=True, eq=False)
class _Verifier:
    answering: list[int] = field(default_factory=list)  # requests
    left: list[int] = field(default_factory=list)  # their tokens to come
    prompts: deque[list[int]] = field(default_factory=deque)  # request, and its tokens to compute
    sessions: int = 0
    context: int = 0
    idle: bool = True
    gone: bool = False
    steps: int = 0
    planned: int = 0  # K
    prompt_rows: int = 0  # since that was chosen
    # Of the round under way:
    k: int = 0
    riders: int = 0  # the first so many of ``answering``
    chunk: int = 0
    asked_at: float = 0.0


class ExactCluster:
    """See ``scenario.SimulatedCluster``."""

    def __init__(self, scenario: Scenario, arrivals: Arrivals, rng: np.random.Generator) -> None:
        self.seen, self.bubbles_s = Activity(), 0.0
        self._scenario, self._rng, self._curves = scenario, rng, Curves(scenario.profile)
        self._arrivals = arrivals = arrivals.one_by_one(rng)
        self._times: list[float] = [*arrivals.times.tolist(), math.inf]
        self._prompts: list[int] = arrivals.prompts.tolist()
        self._answers: list[int] = arrivals.answers.tolist()
        self._first, self._last = [math.inf] * len(self._prompts), [math.inf] * len(self._prompts)
        self._now, self._next = 0.0, 0
        self._queue: deque[int] = deque()
        self._verifiers: list[_Verifier] = []
        self._events: list[tuple[float, int, _Verifier | None]] = []  # a step ends; None: the draft pool's run
        self._order = count()
        self._drafts, self._run_s = 0, 0.0
        self._asking: list[_Verifier] = []
        self._drafting: list[_Verifier] = []
        self._luck: dict[int, list[int]] = {}  # by K: tokens that rounds to come commit

    def resize(self, verifiers: int, drafts: int, curves: Curves) -> None:
        if curves is not self._curves:
            self._luck.clear()
        self._drafts, self._curves = drafts, curves
        self._verifiers += [_Verifier() for _ in range(verifiers - len(self._verifiers))]
        self._verifiers, leaving = self._verifiers[:verifiers], self._verifiers[verifiers:]
        for each in leaving:
            each.gone = True
            for request, left in zip(each.answering, each.left, strict=True):
                self._answer(other := self._take(request), request, left)
                self._wake(other)
            for prompt in each.prompts:
                (other := self._take(prompt[0])).prompts.append(prompt)
                self._wake(other)
        self._admit()

    def run(self, until: float) -> None:
        events, times = self._events, self._times
        while True:
            step_at = events[0][0] if events else math.inf
            self._now = min(step_at, times[self._next], until)
            if self._now >= until:
                break
            if self._now < step_at:
                self._queue.append(self._next)
                self._next += 1
                self.seen.arrived += 1
                self._admit()
            elif (verifier := heapq.heappop(events)[2]) is None:
                self._drafted()
            elif not verifier.gone:
                self._stepped(verifier)
        self.seen.running, self.seen.waiting = sum(each.sessions for each in self._verifiers), len(self._queue)

    @property
    def prefilling(self) -> float:
        return sum(len(each.prompts) for each in self._verifiers)

    def latencies(self) -> Latencies:
        first, last, asked = np.array(self._first), np.array(self._last), self._arrivals
        between = np.subtract(last, first, out=last.copy(), where=np.isfinite(last)) / np.maximum(1, asked.answers - 1)
        return Latencies(first - asked.times, between, asked)

    # Requests -------------------------------------------------------------------------------------------------------

    def _admit(self) -> None:
        queue, scenario = self._queue, self._scenario
        while queue and self._now - self._times[queue[0]] > scenario.patience_s:
            queue.popleft()
        while queue and any(each.sessions < scenario.profile.max_sessions for each in self._verifiers):
            verifier = self._take(request := queue.popleft())
            verifier.prompts.append([request, max(1, round(self._prompts[request] * (1 - scenario.workload.cached)))])
            self._wake(verifier)

    def _take(self, request: int) -> _Verifier:
        verifier = min(self._verifiers, key=lambda each: each.sessions)
        verifier.sessions += 1
        verifier.context += self._prompts[request] + self._answers[request] // 2
        return verifier

    def _answer(self, verifier: _Verifier, request: int, left: int) -> None:
        verifier.answering.append(request)
        verifier.left.append(left)

    def _end(self, verifier: _Verifier, request: int) -> None:
        verifier.sessions -= 1
        verifier.context -= self._prompts[request] + self._answers[request] // 2
        self._last[request] = self._now
        self.seen.ended += 1
        self.seen.prompt_tokens += self._prompts[request]

    # Rounds ---------------------------------------------------------------------------------------------------------

    def _wake(self, verifier: _Verifier) -> None:
        if verifier.idle:
            self._begin(verifier)

    def _begin(self, verifier: _Verifier) -> None:
        verifier.idle, verifier.asked_at = not verifier.sessions, self._now
        if verifier.idle:
            return
        rows = self._curves.profile.step_tokens
        rows -= max(1, rows // 4) if verifier.prompts else 0
        verifier.riders = riders = min(len(verifier.left), rows)
        verifier.k = min(self._k(verifier), rows // riders - 1) if riders and self._drafts else 0
        if not verifier.k:
            self._step(verifier)
            return
        self._asking.append(verifier)
        if not self._drafting:
            self._drafted()

    def _k(self, verifier: _Verifier) -> int:
        verifier.steps += 1
        if verifier.steps % REVIEW != 1:
            return verifier.planned
        curves, others_s = self._curves, self._run_s if self._drafting else 0.0

        def cycle_s(k: int) -> float:
            rows = verifier.riders * (1 + k) + verifier.prompt_rows / REVIEW
            wait_s = k and others_s / 2 + max(others_s, curves.draft_s(k, verifier.riders / self._drafts))
            return wait_s + curves.network_s(verifier.riders) + curves.step_s(rows, verifier.context)

        verifier.planned, verifier.prompt_rows = best_k(self._scenario, curves, cycle_s), 0
        return verifier.planned or min(1, curves.profile.k)

    def _drafted(self) -> None:
        """The pool's run is over, if there was one; the next is for all who have asked meanwhile."""
        for verifier in self._drafting:
            self.bubbles_s += self._now - verifier.asked_at
            self._step(verifier)
        self._drafting, self._asking = self._asking, []
        if self._drafting:
            workers = max(1, min(self._drafts, sum(each.riders for each in self._drafting)))
            k = max(each.k for each in self._drafting)
            self._run_s = self._curves.draft_s(k, sum(each.riders * each.k for each in self._drafting) / k / workers)
            self.seen.draft_runs += workers
            self.seen.draft_s += workers * self._run_s
            heapq.heappush(self._events, (self._now + self._run_s, next(self._order), None))

    def _step(self, verifier: _Verifier) -> None:
        curves, seen, rows = self._curves, self.seen, verifier.riders * (1 + verifier.k)
        verifier.chunk = min(curves.profile.step_tokens - rows, sum(left for _, left in verifier.prompts))
        verifier.prompt_rows += verifier.chunk
        took_s = curves.step_s(rows + verifier.chunk, verifier.context)
        seen.steps += 1
        seen.rows += rows + verifier.chunk
        seen.step_s += took_s
        ends = self._now + took_s + curves.network_s(verifier.riders)
        heapq.heappush(self._events, (ends, next(self._order), verifier))

    def _stepped(self, verifier: _Verifier) -> None:
        seen, riders, k, left = self.seen, verifier.riders, verifier.k, verifier.left
        committed = self._committed(k, riders)
        left[:riders] = map(sub, left, committed)
        tokens = sum(committed)
        seen.rounds += riders
        seen.tokens += tokens
        seen.verified += riders * k
        seen.accepted += tokens - riders
        seen.judged += tokens - committed.count(k + 1)
        seen.between_tokens_s += len(left) * (self._now - verifier.asked_at)
        self._prefilled(verifier)
        while left and (least := min(left)) <= 0:
            seen.tokens += left.pop(place := left.index(least))  # drafts beyond its end
            self._end(verifier, verifier.answering.pop(place))
        if self._queue:
            self._admit()
        self._begin(verifier)

    def _prefilled(self, verifier: _Verifier) -> None:
        chunk, prompts = verifier.chunk, verifier.prompts
        while prompts and prompts[0][1] <= chunk:
            request, rows = prompts.popleft()
            chunk -= rows
            self._first[request] = self._now
            self.seen.started += 1
            self.seen.tokens += 1
            self.seen.first_token_s += self._now - self._times[request]
            self._answer(verifier, request, self._answers[request] - 1)
        if prompts:
            prompts[0][1] -= chunk

    def _committed(self, k: int, rounds: int) -> list[int]:
        """Tokens that each of so many rounds commits."""
        if not k:
            return [1] * rounds
        luck = self._luck.setdefault(k, [])
        if len(luck) < rounds:
            luck += (1 + (self._rng.random((LUCK + rounds, 1)) < self._curves.survival[:k]).sum(1)).tolist()
        drawn, luck[-rounds:] = luck[-rounds:], []
        return drawn
