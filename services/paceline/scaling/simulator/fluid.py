"""A cluster as a fluid: one average verifier stands for all, so that their number costs nothing.

In each cycle every answer gets τ tokens further. So one number, the *progress*, says how far all have come, and an
answer ends at the progress at which it began, plus its length. Prompts are one queue for all rows that answers leave.

Chance is left out. Throughput, busy time and the time between tokens hardly depend on it; tails do, and so does the
time to the first token, which is too short here while the cluster keeps up.
"""

from __future__ import annotations

import math
from functools import partial

import numpy as np

from paceline.scaling.planning.policies import draft_wait_s
from paceline.scaling.planning.settings import Curves
from paceline.scaling.planning.signals import Activity
from paceline.scaling.simulator.scenario import Latencies, Scenario, best_k
from paceline.scaling.simulator.workload import Arrivals


class FluidCluster:
    """See ``scenario.SimulatedCluster``. Requests before ``_started`` have begun or given up; those before
    ``_admitted`` have a place; those before ``_arrived`` have come."""

    def __init__(self, scenario: Scenario, arrivals: Arrivals) -> None:
        self.seen, self.bubbles_s = Activity(), 0.0
        self._scenario, self._asked, self._curves = scenario, arrivals, Curves(scenario.profile)
        self._computed = np.maximum(1, arrivals.prompts * (1 - scenario.workload.cached))
        # Summed up to each request: how many there are, and the rows of their prompts.
        self._count, self._rows = (np.append(0, np.cumsum(arrivals.weights * each)) for each in (1, self._computed))
        self._first, self._mark = np.full((2, len(arrivals.times)), math.inf)  # mark: the progress at which it ends
        self._late = np.zeros(len(arrivals.times))  # of its first token, beyond ``_first``
        self._started = self._arrived = 0
        self._done_rows = 0.0
        self._ending: dict[int, np.ndarray] = {}  # by progress: sessions, their context, their prompts' tokens
        self._sessions = self._context = self._wait_s = self._chunk = (
            0.0  # chunk: a verifier's rows of prompts, as of late
        )
        self._moments, self._progress = [0.0], [0.0]
        self._verifiers, self._drafts, self._cycle_s = 1, 0, 1.0

    def resize(self, verifiers: int, drafts: int, curves: Curves) -> None:
        self._verifiers, self._drafts, self._curves = verifiers, drafts, curves

    def run(self, until: float) -> None:
        while self._moments[-1] < until:
            self._cycle()
        self.seen.running = self._sessions + self.prefilling
        self.seen.waiting = self._count[self._arrived] - self._count[self._admitted]

    @property
    def prefilling(self) -> float:
        return float(self._count[self._admitted] - self._count[self._started])

    @property
    def _admitted(self) -> int:
        room = self._verifiers * self._curves.profile.max_sessions - self._sessions
        fit = int(self._count.searchsorted(self._count[self._started] + room))
        return max(self._started, min(self._arrived, fit))

    def latencies(self) -> Latencies:
        asked, last = self._asked, np.interp(self._mark, self._progress, self._moments, right=math.inf)
        between = np.subtract(last, self._first, out=last.copy(), where=np.isfinite(last))
        return Latencies(self._first + self._late - asked.times, between / np.maximum(1, asked.answers - 1), asked)

    def _cycle(self) -> None:
        curves, seen, now = self._curves, self.seen, self._moments[-1]
        self._arrive(now)
        working = min(self._verifiers, self._sessions + self.prefilling)
        if working < 1e-6:
            self._advance(curves.step_s(1, 0), 0.0)
            return
        riders, most = self._sessions / working, curves.profile.step_tokens
        k = max(0, min(self._k(riders, working), int(0.75 * most / max(1.0, riders)) - 1))
        room = max(most / 4, most - riders * (1 + k))
        chunk = min(room, max(0.0, self._rows[self._admitted] - self._done_rows) / working)
        self._chunk += (chunk - self._chunk) / 16
        wait_s, network_s, step_s = self._times_s(riders, working, k, chunk)
        self._wait_s = wait_s
        self._cycle_s, sessions, tau = wait_s + network_s + step_s, self._sessions, curves.tau[k]
        self.bubbles_s += working * wait_s
        seen.steps += working
        seen.rows += sessions * (1 + k) + working * chunk
        seen.step_s += working * step_s
        seen.rounds += sessions
        seen.tokens += sessions * tau
        seen.between_tokens_s += sessions * self._cycle_s
        self._count_drafts(k, working, wait_s)
        self._advance(self._cycle_s, tau)
        self._prefill(working * chunk, k, (wait_s + network_s + curves.step_s(most, self._context / working)) / room)

    def _k(self, riders: float, working: float) -> int:
        """As one verifier's sessions choose it: to them, the draft pool takes what it took, unless they are alone."""
        curves, others_s = self._curves, self._wait_s if working > 1 else 0.0

        def cycle_s(k: int) -> float:
            wait_s = k and max(others_s, curves.draft_s(k, riders / self._drafts))
            return wait_s + sum(self._times_s(riders, working, k, self._chunk)[1:])

        return best_k(self._scenario, curves, cycle_s) if self._drafts else 0

    def _times_s(self, riders: float, working: float, k: int, chunk: float) -> tuple[float, float, float]:
        """Of a cycle: for drafts, network and step. Prompts come in lumps: some steps are full, and most have none."""
        curves, rows = self._curves, riders * (1 + k)
        step_s, room = (
            partial(curves.step_s, context=self._context / working),
            max(1, curves.profile.step_tokens - rows),
        )
        full = chunk / room
        wait_s = draft_wait_s(
            curves, k, self._sessions / self._cycle_s, riders, verifiers=max(1.0, working), drafts=self._drafts
        )
        return wait_s, curves.network_s(riders), (1 - full) * step_s(rows) + full * step_s(rows + room)

    def _count_drafts(self, k: int, working: float, wait_s: float) -> None:
        curves, seen, sessions = self._curves, self.seen, self._sessions
        if self._drafts and (judged := k or min(1, curves.profile.k)):  # sessions probe
            seen.judged += sessions * curves.tau[judged - 1]
            seen.accepted += sessions * (curves.tau[judged] - 1)
        if wait_s:
            runs = self._drafts * min(working, 1.5 * self._cycle_s / wait_s)
            seen.verified += sessions * k
            seen.draft_runs += runs
            seen.draft_s += runs * curves.draft_s(k, sessions / runs)

    def _arrive(self, now: float) -> None:
        before, self._arrived = self._arrived, int(self._asked.times.searchsorted(now, "right"))
        self.seen.arrived += self._count[self._arrived] - self._count[before]
        impatient = int(self._asked.times.searchsorted(now - self._scenario.patience_s))
        if impatient > self._admitted:
            self._started += impatient - self._admitted
            self._done_rows = self._rows[self._started]

    def _advance(self, seconds: float, tokens: float) -> None:
        before = self._progress[-1]
        self._moments.append(self._moments[-1] + seconds)
        self._progress.append(before + tokens + 1e-9)  # it must grow, to be looked up by
        for mark in range(int(before), int(self._progress[-1]) + 1):
            sessions, context, prompts = self._ending.pop(mark, (0.0, 0.0, 0.0))
            self._sessions, self._context = max(0.0, self._sessions - sessions), max(0.0, self._context - context)
            self.seen.ended += sessions
            self.seen.prompt_tokens += prompts

    def _prefill(self, rows: float, k: int, row_s: float) -> None:
        """So many rows of prompts were computed; one verifier alone takes ``row_s`` for each."""
        self._done_rows += rows
        whole = min(self._arrived, int(self._rows.searchsorted(self._done_rows + 1e-3, "right")) - 1)
        new, self._started = slice(self._started, whole), max(self._started, whole)
        asked, curves = self._asked, self._curves
        weights, prompts, answers = asked.weights[new], asked.prompts[new], asked.answers[new]
        # An answer's last round would have committed more: the mean overshoot of a renewal process.
        beyond = sum(place * chance for place, chance in enumerate(curves.survival[:k], 1)) / curves.tau[k]
        self._first[new], self._mark[new] = self._moments[-1], self._progress[-1] + answers - 1 + beyond
        self._late[new] = np.maximum(0, self._computed[new] * row_s - self._cycle_s)
        held = np.stack([weights, weights * (prompts + answers // 2), weights * prompts], 1)
        for mark, each in zip(np.rint(self._mark[new] - curves.tau[k] / 2).astype(int).tolist(), held, strict=True):
            at = max(mark, int(self._progress[-1]))
            self._ending[at] = self._ending.get(at, 0) + each
        sessions, context, _ = held.sum(0).tolist()
        self._sessions, self._context = self._sessions + sessions, self._context + context
        self.seen.started += sessions
        self.seen.tokens = max(0.0, self.seen.tokens + sessions * (1 - beyond))
        self.seen.first_token_s += float(weights @ (self._first[new] + self._late[new] - asked.times[new]))
