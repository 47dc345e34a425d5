"""Discrete-event simulation of every request, every step and every round's acceptance outcome.

    request  ─▶ the router's queue ─▶ a verifier, or a refusal
    verifier ─▶ requests drafts ─▶ waits for the draft pool's run ─▶ runs a step ─▶ requests drafts …

A verifier's sessions are spread over all draft workers, so the pool acts as one batch server whose work is divided.
The token budget is assigned as by a native verifier: decode tokens, drafts, then prefills. K is chosen per step.
While the pool has time to draft ahead, no batch waits, and the rounds that miss in their tree decode one token.

Not modelled: prefill during draft waits (which makes a real cluster faster), two cohorts, short prefills
overtaking long ones, prefill pacing, and preemption.
The sessions of a removed verifier move without recomputation, as they would with a shared cache tier.
"""

import heapq
import math
from collections import deque
from dataclasses import dataclass, field
from itertools import count
from operator import sub

import numpy as np

from paceline.autoscaler.capacity_simulator.prefixes import PrefixCaches
from paceline.autoscaler.capacity_simulator.router import SimulatedRouter
from paceline.autoscaler.capacity_simulator.scenario import Latencies, Scenario, best_k
from paceline.autoscaler.capacity_simulator.workload import Arrivals
from paceline.autoscaler.planning.observation import Activity
from paceline.autoscaler.planning.settings import PerfModel
from paceline.router.placement.load import Prefill, VerifierLoad

REPLAN_STEPS = 32  # K is chosen this often; that step drafts at least one token, as real sessions probe
DRAW_BATCH = 1 << 15  # acceptance outcomes drawn at a time


@dataclass(slots=True, eq=False)
class _Verifier:
    load: VerifierLoad
    sessions: set[int]
    decoding: list[int] = field(default_factory=list)  # request indices
    remaining: list[int] = field(default_factory=list)  # output tokens remaining for each of them
    prefills: deque[list[int]] = field(default_factory=deque)  # request index, tokens remaining, tokens in all
    context_tokens: int = 0
    idle: bool = True
    removed: bool = False
    steps: int = 0
    planned_k: int = 0
    prefill_tokens: int = 0  # since planned_k was chosen
    # The current round:
    k: int = 0
    batch_size: int = 0  # a prefix of ``decoding``
    num_drafting: int = 0  # those of the batch that have drafts
    waits: bool = False  # for drafts; otherwise it decodes on credit
    prefill_chunk: int = 0
    round_start: float = 0.0


class ExactCluster:
    def __init__(
        self, scenario: Scenario, arrivals: Arrivals, rng: np.random.Generator, load_type: type[VerifierLoad]
    ) -> None:
        self.activity = Activity()
        self.draft_stall_s = 0.0
        self._scenario = scenario
        self._rng = rng
        self._perf = PerfModel(scenario.profile)
        self._arrivals = arrivals = arrivals.unweighted(rng)
        self._times: list[float] = [*arrivals.times.tolist(), math.inf]
        self._prompt_tokens: list[int] = arrivals.prompt_tokens.tolist()
        self._output_tokens: list[int] = arrivals.output_tokens.tolist()
        self._first_token_at = [math.inf] * len(arrivals.times)
        self._finished_at = self._first_token_at.copy()
        self._now = 0.0
        self._next_request = 0
        self._load_type = load_type
        self._router = SimulatedRouter(scenario)
        self._caches = PrefixCaches(scenario, arrivals)
        self._verifiers: dict[VerifierLoad, _Verifier] = {}
        self._events: list[tuple[float, int, _Verifier | None]] = []  # ends of steps; None for a draft run
        self._order = count()
        self._drafts = 0
        self._draft_run_s = 0.0
        self._awaiting_drafts: list[_Verifier] = []
        self._drafting: list[_Verifier] = []
        self._outcomes: dict[int, list[int]] = {}  # by K: tokens that future rounds commit

    def resize(self, verifiers: int, drafts: int, perf: PerfModel) -> None:
        if perf is not self._perf:
            self._outcomes.clear()
        self._drafts = drafts
        self._perf = perf
        while len(self._verifiers) < verifiers:
            sessions: set[int] = set()
            load = self._load_type(str(next(self._order)), sessions, perf.curve)
            self._verifiers[load] = _Verifier(load, sessions)
        removed = [self._verifiers.popitem()[1] for _ in range(len(self._verifiers) - verifiers)]
        self._router.verifiers = list(self._verifiers)
        for verifier in removed:
            self._evacuate(verifier)
        self._admit()

    def _evacuate(self, verifier: _Verifier) -> None:
        verifier.removed = True
        for request, remaining in zip(verifier.decoding, verifier.remaining, strict=True):
            other = self._assign(request, self._router.least_loaded(Prefill(0, {}), self._now))
            self._start_decode(other, request, remaining)
            self._wake(other)
        for request, remaining, _ in verifier.prefills:
            other = self._assign(request, self._router.least_loaded(Prefill(remaining, {}), self._now))
            self._start_prefill(other, request, remaining, remaining)

    def run(self, until: float) -> None:
        events = self._events
        while True:
            step_at = events[0][0] if events else math.inf
            self._now = min(step_at, self._times[self._next_request], until)
            if self._now >= until:
                break
            if self._now < step_at:
                self._arrive(self._next_request)
                self._next_request += 1
            elif (verifier := heapq.heappop(events)[2]) is None:
                self._advance_draft_pool()
            elif not verifier.removed:
                self._finish_step(verifier)
        self.activity.running = sum(len(load.sessions) for load in self._verifiers)
        self.activity.waiting = self._router.num_waiting

    @property
    def prefilling(self) -> float:
        return sum(len(verifier.prefills) for verifier in self._verifiers.values())

    def latencies(self) -> Latencies:
        return Latencies.from_times(self._arrivals, np.array(self._first_token_at), np.array(self._finished_at))

    def _arrive(self, request: int) -> None:
        ticket = self._router.add(request, self._caches.expected_prefill(request), self._now)
        self.activity.arrived += 1
        if self._scenario.holds_requests:
            self.activity.offered += 1
            self.activity.offered_tokens += ticket.expected_tokens
        self._admit()

    def _admit(self) -> None:
        for request, ticket, load in self._router.take_startable(self._now):
            if self._scenario.holds_requests:
                self.activity.placed += 1
                self.activity.placed_tokens += ticket.expected_tokens
            verifier = self._assign(request, load)
            num_tokens = self._caches.place(request, load.address)
            self._start_prefill(verifier, request, num_tokens, ticket.prefill.tokens_on(load.address))

    def _start_prefill(self, verifier: _Verifier, request: int, num_tokens: int, expected_tokens: int) -> None:
        verifier.prefills.append([request, num_tokens, num_tokens])
        verifier.load.begin_prefill(request, expected_tokens, self._now)
        self._wake(verifier)

    def _assign(self, request: int, load: VerifierLoad) -> _Verifier:
        verifier = self._verifiers[load]
        verifier.sessions.add(request)
        verifier.context_tokens += self._prompt_tokens[request] + self._output_tokens[request] // 2
        return verifier

    def _start_decode(self, verifier: _Verifier, request: int, remaining: int) -> None:
        verifier.decoding.append(request)
        verifier.remaining.append(remaining)

    def _finish(self, verifier: _Verifier, request: int) -> None:
        verifier.sessions.remove(request)
        verifier.context_tokens -= self._prompt_tokens[request] + self._output_tokens[request] // 2
        self._finished_at[request] = self._now
        self.activity.finished += 1
        self.activity.prompt_tokens += self._prompt_tokens[request]

    def _wake(self, verifier: _Verifier) -> None:
        if verifier.idle:
            self._start_round(verifier)

    def _start_round(self, verifier: _Verifier) -> None:
        verifier.idle = not verifier.sessions
        verifier.round_start = self._now
        if verifier.idle:
            return
        num_tokens = self._perf.profile.step_tokens
        num_tokens -= max(1, num_tokens // 4) if verifier.prefills else 0
        verifier.batch_size = batch_size = min(len(verifier.remaining), num_tokens)
        verifier.k = min(self._choose_k(verifier), num_tokens // batch_size - 1) if batch_size and self._drafts else 0
        hit_rate = self._hit_rate(verifier, verifier.k)
        verifier.num_drafting = int(self._rng.binomial(batch_size, hit_rate)) if hit_rate else batch_size
        verifier.waits = verifier.k > 0 and not hit_rate
        if hit_rate:
            self.activity.ahead_hits += verifier.num_drafting
            self.activity.draft_s += self._perf.draft_s(verifier.k, batch_size) / len(self._verifiers)
        if not verifier.waits:
            self._start_step(verifier)
            return
        self._awaiting_drafts.append(verifier)
        if not self._drafting:
            self._advance_draft_pool()

    def _hit_rate(self, verifier: _Verifier, k: int) -> float:
        if not (k and self._perf.profile.ahead_hit_rate):
            return 0.0
        step_s = self._perf.step_s(verifier.batch_size * (1 + k), verifier.context_tokens)
        return self._perf.ahead_hit_rate(
            k, sum(len(other.decoding) for other in self._verifiers.values()) / self._drafts, step_s
        )

    def _choose_k(self, verifier: _Verifier) -> int:
        verifier.steps += 1
        if verifier.steps % REPLAN_STEPS != 1:
            return verifier.planned_k
        perf = self._perf
        others_s = self._draft_run_s if self._drafting else 0.0

        def cycle_s(k: int) -> float:
            hit_rate = self._hit_rate(verifier, k)
            num_tokens = verifier.batch_size * (1 + k * (hit_rate or 1)) + verifier.prefill_tokens / REPLAN_STEPS
            if hit_rate:
                step_s = perf.network_s(verifier.batch_size, 0) + perf.step_s(num_tokens, verifier.context_tokens)
                return step_s * float(perf.tau[k]) / perf.ahead_tau(k, hit_rate)  # for as many tokens as a serial round
            wait_s = k and others_s / 2 + max(others_s, perf.draft_s(k, verifier.batch_size / self._drafts))
            return wait_s + perf.network_s(verifier.batch_size, k) + perf.step_s(num_tokens, verifier.context_tokens)

        verifier.planned_k = best_k(self._scenario, perf, cycle_s)
        verifier.prefill_tokens = 0
        return verifier.planned_k or min(1, perf.profile.k)

    def _advance_draft_pool(self) -> None:
        """Finish the draft pool's current run, if any, and start one for the verifiers that are waiting."""
        for verifier in self._drafting:
            self.draft_stall_s += self._now - verifier.round_start
            self._start_step(verifier)
        self._drafting, self._awaiting_drafts = self._awaiting_drafts, []
        if self._drafting:
            workers = max(1, min(self._drafts, sum(verifier.num_drafting for verifier in self._drafting)))
            k = max(verifier.k for verifier in self._drafting)
            draft_tokens = sum(verifier.num_drafting * verifier.k for verifier in self._drafting)
            self._draft_run_s = self._perf.draft_s(k, draft_tokens / k / workers)
            self.activity.draft_runs += workers
            self.activity.draft_s += workers * self._draft_run_s
            heapq.heappush(self._events, (self._now + self._draft_run_s, next(self._order), None))

    def _start_step(self, verifier: _Verifier) -> None:
        perf = self._perf
        activity = self.activity
        num_tokens = verifier.batch_size + verifier.num_drafting * verifier.k
        pending = sum(remaining for _, remaining, _ in verifier.prefills) if verifier.prefills else 0
        verifier.prefill_chunk = min(perf.profile.step_tokens - num_tokens, pending)
        verifier.prefill_tokens += verifier.prefill_chunk
        step_s = perf.step_s(num_tokens + verifier.prefill_chunk, verifier.context_tokens)
        activity.steps += 1
        activity.step_tokens += num_tokens + verifier.prefill_chunk
        activity.step_s += step_s
        awaited_k = min(verifier.k, verifier.planned_k) if verifier.waits else 0
        end_time = self._now + step_s + perf.network_s(verifier.batch_size, awaited_k)
        heapq.heappush(self._events, (end_time, next(self._order), verifier))

    def _finish_step(self, verifier: _Verifier) -> None:
        activity = self.activity
        batch_size = verifier.batch_size
        remaining = verifier.remaining
        committed = self._draw_committed(verifier.k, verifier.num_drafting)
        activity.evaluated_tokens += sum(committed) - committed.count(verifier.k + 1)
        if num_misses := batch_size - verifier.num_drafting:
            committed += [1] * num_misses
            self._rng.shuffle(committed)
        remaining[:batch_size] = map(sub, remaining, committed)
        tokens = sum(committed)
        activity.rounds += batch_size
        activity.output_tokens += tokens
        activity.verified_tokens += verifier.num_drafting * verifier.k
        activity.accepted_tokens += tokens - batch_size
        gaps_s = len(remaining) * (self._now - verifier.round_start)
        activity.itl_sum_s += gaps_s
        if batch_size:
            verifier.load.record_rounds(batch_size, tokens, gaps_s, self._now)
        self._advance_prefills(verifier)
        while remaining and (lowest := min(remaining)) <= 0:
            activity.output_tokens += remaining.pop(index := remaining.index(lowest))  # subtracts the overshoot
            self._finish(verifier, verifier.decoding.pop(index))
        if self._router.num_waiting and self._router.has_room(verifier.load, self._now):
            self._admit()
        self._start_round(verifier)

    def _advance_prefills(self, verifier: _Verifier) -> None:
        prefill_chunk = verifier.prefill_chunk
        prefills = verifier.prefills
        while prefills and prefills[0][1] <= prefill_chunk:
            request, num_tokens, total_tokens = prefills.popleft()
            verifier.load.end_prefill(request, total_tokens, self._now)
            self._caches.store(request, verifier.load.address)
            prefill_chunk -= num_tokens
            self._first_token_at[request] = self._now
            self.activity.started += 1
            self.activity.output_tokens += 1
            self.activity.ttft_sum_s += self._now - self._times[request]
            self._start_decode(verifier, request, self._output_tokens[request] - 1)
        if prefills:
            prefills[0][1] -= prefill_chunk

    def _draw_committed(self, k: int, rounds: int) -> list[int]:
        """Draw the number of tokens that each round commits."""
        if not (k and rounds):
            return [1] * rounds
        outcomes = self._outcomes.setdefault(k, [])
        if len(outcomes) < rounds:
            outcomes += (1 + (self._rng.random((DRAW_BATCH + rounds, 1)) < self._perf.survival[:k]).sum(1)).tolist()
        drawn = outcomes[-rounds:]
        del outcomes[-rounds:]
        return drawn
