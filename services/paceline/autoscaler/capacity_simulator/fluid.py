"""Fluid approximation: one average verifier represents all of them, so run time is independent of cluster size.

Every cycle advances all decoding requests by τ tokens. A single number, the *progress*, therefore tracks them all: a
request ends at the progress at which it started plus its output length. Prefills form one queue for the token budget
that decoding leaves.

Randomness is ignored. Throughput, utilisation and ITL barely depend on it. Tail latencies do, and so does TTFT, which
is underestimated while the cluster keeps up with its load.
"""

import math
from functools import partial

import numpy as np

from paceline.autoscaler.capacity_simulator.scenario import Latencies, Scenario, best_k
from paceline.autoscaler.capacity_simulator.workload import Arrivals
from paceline.autoscaler.planning.observation import Activity
from paceline.autoscaler.planning.policies import draft_wait_s
from paceline.autoscaler.planning.settings import PerfModel


class FluidCluster:
    """Three indices divide the requests, which are in arrival order.

    Those before ``_started`` have their first token or have timed out, those before ``_admitted`` have been admitted,
    and those before ``_arrived`` have arrived.
    """

    def __init__(self, scenario: Scenario, arrivals: Arrivals) -> None:
        self.activity = Activity()
        self.draft_stall_s = 0.0
        self._scenario = scenario
        self._arrivals = arrivals
        self._prefill_tokens = np.maximum(1, arrivals.prompt_tokens * (1 - scenario.workload.cached))
        self._cum_requests = np.append(0, np.cumsum(arrivals.weights))
        self._cum_prefill = np.append(0, np.cumsum(arrivals.weights * self._prefill_tokens))
        self._first_token_at = np.full(len(arrivals.times), math.inf)
        self._end_progress = np.full(len(arrivals.times), math.inf)
        self._ttft_delay_s = np.zeros(len(arrivals.times))  # extra TTFT of prefills that take longer than a cycle
        self._started = self._arrived = 0
        self._prefill_done = 0.0
        self._ending: dict[int, np.ndarray] = {}  # by progress: sessions, their context tokens and their prompt tokens
        self._sessions = self._context_tokens = self._wait_s = 0.0
        self._mean_chunk = 0.0  # moving average of one verifier's prefill tokens per step
        self._times = [0.0]
        self._progress = [0.0]  # at each of those times
        self._cycle_s = 1.0
        self.resize(1, 0, PerfModel(scenario.profile))

    def resize(self, verifiers: int, drafts: int, perf: PerfModel) -> None:
        self._verifiers = verifiers
        self._drafts = drafts
        self._perf = perf

    def run(self, until: float) -> None:
        while self._times[-1] < until:
            self._cycle()
        self.activity.running = self._sessions + self.prefilling
        self.activity.waiting = self._cum_requests[self._arrived] - self._cum_requests[self._admitted]

    @property
    def prefilling(self) -> float:
        return float(self._cum_requests[self._admitted] - self._cum_requests[self._started])

    @property
    def _admitted(self) -> int:
        free_slots = self._verifiers * self._perf.profile.max_sessions - self._sessions
        fit = int(self._cum_requests.searchsorted(self._cum_requests[self._started] + free_slots))
        return max(self._started, min(self._arrived, fit))

    def latencies(self) -> Latencies:
        last = np.interp(self._end_progress, self._progress, self._times, right=math.inf)
        return Latencies.from_times(self._arrivals, self._first_token_at, last, self._ttft_delay_s)

    def _cycle(self) -> None:
        perf = self._perf
        activity = self.activity
        self._arrive(self._times[-1])
        num_active = min(self._verifiers, self._sessions + self.prefilling)
        if num_active < 1e-6:
            self._advance(perf.step_s(1, 0), 0.0)
            return
        batch_size = self._sessions / num_active
        budget = perf.profile.step_tokens
        k = max(0, min(self._choose_k(batch_size, num_active), int(0.75 * budget / max(1.0, batch_size)) - 1))
        prefill_budget = max(budget / 4, budget - batch_size * (1 + k))
        chunk = min(prefill_budget, max(0.0, self._cum_prefill[self._admitted] - self._prefill_done) / num_active)
        self._mean_chunk += (chunk - self._mean_chunk) / 16
        wait_s, network_s, step_s = self._cycle_times_s(batch_size, num_active, k, chunk)
        self._wait_s = wait_s
        self._cycle_s = wait_s + network_s + step_s
        sessions = self._sessions
        drafting_share = self._hit_rate(k, batch_size, num_active) or 1.0
        tau = perf.ahead_tau(k, drafting_share)
        self.draft_stall_s += num_active * wait_s
        activity.steps += num_active
        activity.step_tokens += sessions * (1 + k * drafting_share) + num_active * chunk
        activity.step_s += num_active * step_s
        activity.rounds += sessions
        activity.output_tokens += sessions * tau
        activity.itl_sum_s += sessions * self._cycle_s
        self._count_drafts(k, num_active, wait_s)
        self._advance(self._cycle_s, tau)
        full_cycle_s = wait_s + network_s + perf.step_s(budget, self._context_tokens / num_active)
        self._prefill(num_active * chunk, k, full_cycle_s / prefill_budget)

    def _choose_k(self, batch_size: float, num_active: float) -> int:
        """Choose K as one verifier's sessions would. If verifiers share the drafters, assume the last draft wait."""
        others_s = self._wait_s if num_active > 1 else 0.0

        def cycle_s(k: int) -> float:
            verify_s = sum(self._cycle_times_s(batch_size, num_active, k, self._mean_chunk)[1:])
            if hit_rate := self._hit_rate(k, batch_size, num_active):  # for as many tokens as a serial round
                return verify_s * float(self._perf.tau[k]) / self._perf.ahead_tau(k, hit_rate)
            return verify_s + (k and max(others_s, self._perf.draft_s(k, batch_size / self._drafts)))

        return best_k(self._scenario, self._perf, cycle_s) if self._drafts else 0

    def _cycle_times_s(self, batch_size: float, num_active: float, k: int, chunk: float) -> tuple[float, float, float]:
        """Return a cycle's draft wait, network time and step time. Prefills are bursty: a step is full or has none."""
        perf = self._perf
        hit_rate = self._hit_rate(k, batch_size, num_active)
        num_tokens = batch_size * (1 + k * (hit_rate or 1))
        step_s = partial(perf.step_s, context_tokens=self._context_tokens / num_active)
        prefill_budget = max(1, perf.profile.step_tokens - num_tokens)
        full_share = chunk / prefill_budget
        mean_step_s = (1 - full_share) * step_s(num_tokens) + full_share * step_s(num_tokens + prefill_budget)
        if hit_rate:
            return 0.0, perf.network_s(batch_size, 0), mean_step_s
        rounds_per_s = self._sessions / self._cycle_s
        wait_s = draft_wait_s(perf, k, rounds_per_s, batch_size, verifiers=max(1.0, num_active), drafts=self._drafts)
        return wait_s, perf.network_s(batch_size, k), mean_step_s

    def _hit_rate(self, k: int, batch_size: float, num_active: float) -> float:
        if not (k and self._drafts and self._perf.profile.ahead_hit_rate):
            return 0.0
        step_s = self._perf.step_s(batch_size * (1 + k), self._context_tokens / num_active)
        return self._perf.ahead_hit_rate(k, self._sessions / self._drafts, step_s)

    def _count_drafts(self, k: int, num_active: float, wait_s: float) -> None:
        perf = self._perf
        activity = self.activity
        sessions = self._sessions
        if hit_rate := self._hit_rate(k, sessions / num_active, num_active):
            activity.draft_s += perf.draft_s(k, sessions / num_active)
            sessions *= hit_rate
            activity.ahead_hits += sessions
        if self._drafts and (positions := k or min(1, perf.profile.k)):  # at K = 0, sessions still probe
            activity.evaluated_tokens += sessions * perf.tau[positions - 1]
            activity.accepted_tokens += sessions * (perf.tau[positions] - 1)
        activity.verified_tokens += sessions * k
        if wait_s:
            runs = self._drafts * min(num_active, 1.5 * self._cycle_s / wait_s)
            activity.draft_runs += runs
            activity.draft_s += runs * perf.draft_s(k, sessions / runs)

    def _arrive(self, now: float) -> None:
        before = self._arrived
        self._arrived = int(self._arrivals.times.searchsorted(now, "right"))
        self.activity.arrived += self._cum_requests[self._arrived] - self._cum_requests[before]
        timed_out = int(self._arrivals.times.searchsorted(now - self._scenario.queue_timeout_s))
        if timed_out > self._admitted:
            self._started += timed_out - self._admitted
            self._prefill_done = self._cum_prefill[self._started]

    def _advance(self, elapsed_s: float, tokens: float) -> None:
        before = self._progress[-1]
        self._times.append(self._times[-1] + elapsed_s)
        self._progress.append(before + tokens + 1e-9)  # interpolation needs strictly increasing values
        for end in range(int(before), int(self._progress[-1]) + 1):
            sessions, context_tokens, prompt_tokens = self._ending.pop(end, (0.0, 0.0, 0.0))
            self._sessions = max(0.0, self._sessions - sessions)
            self._context_tokens = max(0.0, self._context_tokens - context_tokens)
            self.activity.finished += sessions
            self.activity.prompt_tokens += prompt_tokens

    def _prefill(self, num_tokens: float, k: int, token_s: float) -> None:
        """Account for computed prompt tokens. A single verifier takes ``token_s`` for each."""
        self._prefill_done += num_tokens
        prefilled = min(self._arrived, int(self._cum_prefill.searchsorted(self._prefill_done + 1e-3, "right")) - 1)
        new = slice(self._started, prefilled)
        self._started = max(self._started, prefilled)
        perf = self._perf
        weights = self._arrivals.weights[new]
        prompt_tokens = self._arrivals.prompt_tokens[new]
        output_tokens = self._arrivals.output_tokens[new]
        # A request's last round would have committed more than it needs: the mean overshoot of a renewal process.
        overshoot = sum(position * share for position, share in enumerate(perf.survival[:k], 1)) / perf.tau[k]
        self._first_token_at[new] = self._times[-1]
        self._end_progress[new] = self._progress[-1] + output_tokens - 1 + overshoot
        self._ttft_delay_s[new] = np.maximum(0, self._prefill_tokens[new] * token_s - self._cycle_s)
        totals = np.stack([weights, weights * (prompt_tokens + output_tokens // 2), weights * prompt_tokens], 1)
        ends = np.rint(self._end_progress[new] - perf.tau[k] / 2).astype(int).tolist()
        for end, request_totals in zip(ends, totals, strict=True):
            at = max(end, int(self._progress[-1]))
            self._ending[at] = self._ending.get(at, 0) + request_totals
        sessions, context_tokens, _ = totals.sum(0).tolist()
        self._sessions += sessions
        self._context_tokens += context_tokens
        self.activity.started += sessions
        self.activity.output_tokens = max(0.0, self.activity.output_tokens + sessions * (1 - overshoot))
        ttft_s = self._first_token_at[new] + self._ttft_delay_s[new] - self._arrivals.times[new]
        self.activity.ttft_sum_s += float(weights @ ttft_s)
