"""Scaling policies: pure functions that recommend the sizes of both pools.

**joint** solves a steady-state model. A verifier runs one step per cycle for all its n sessions. By Little's law,

    n = r · c                                     r: its rounds per second, which is output tokens per second / τ(K)
    c = drafting + network + T(tokens, context)   tokens = n · (1 + K) + c · its prefill tokens per second

and the ITL is c / τ. The draft pool is one batch server for all verifiers: each run serves the requests that arrived
during the previous one. Prefills queue for the token budget that decoding leaves (Pollaczek-Khinchine). More draft
workers shorten c, while a larger K lowers r and lengthens T. The two pool sizes therefore depend on each other, and
the policy searches for the cheapest pair that meets both latency targets.
"""

import math
from bisect import bisect_left
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

from paceline.autoscaler.planning.observation import Observation
from paceline.autoscaler.planning.settings import Goals, PerfModel
from paceline.autoscaler.planning.signals import Demand
from paceline.common.types.workers import Side

# The model predicts means. Slower requests see these multiples of them.
ITL_TAIL_FACTOR = 1.15
TTFT_TAIL_FACTOR = 1.7
# A target is relaxed to at least these multiples of an idle cluster's latency, or it would claim every GPU.
MIN_ITL_OVER_IDLE = 1.25
MIN_TTFT_OVER_IDLE = 2.0
MAX_ITL_OVER_IDLE = 3.0  # for a target that is far out of reach
HYSTERESIS = 1.03  # another draft pool size must be cheaper than the current one by this factor
VERIFIER_FRACTIONS = 8  # costs are compared in eighths of a verifier, or rounding would make the draft pool flap
MAX_ITERATIONS = 40


@dataclass(frozen=True, slots=True)
class PolicyInput:
    observation: Observation
    demand: Demand
    perf: PerfModel
    min_drafts: int
    max_drafts: int  # draft workers that are obtainable
    max_verifiers: int
    max_draft_growth: int = 4  # the factor by which the sizes that are compared may exceed the current draft pool


@dataclass(frozen=True, slots=True)
class Recommendation:
    verifiers: int
    drafts: int
    message: str
    misses_targets: bool = False  # no sizes within the input's limits meet them
    cause: str = ""  # the observation that overrules the policy, if any

    @property
    def sizes(self) -> dict[Side, int]:
        return {Side.VERIFIER: max(1, self.verifiers), Side.DRAFT: self.drafts}


@dataclass(frozen=True, slots=True)
class SteadyState:
    k: int
    ttft_s: float  # mean
    itl_s: float  # mean


def draft_wait_s(
    perf: PerfModel, k: int, rounds_per_s: float, sessions: float, *, verifiers: float, drafts: float
) -> float:
    """Return how long a verifier waits for the drafts of its ``sessions``. ``rounds_per_s`` is cluster-wide."""
    if not k:
        return 0.0
    fixed_s = perf.draft_s(k, 0)
    own_s = perf.draft_s(k, sessions / drafts)
    load = (perf.draft_s(k, 1) - fixed_s) * rounds_per_s / drafts
    run_s = min(max(own_s, fixed_s / max(1 - load, 1e-9)), perf.draft_s(k, sessions * verifiers / drafts))
    others_busy = min(1.0, own_s * rounds_per_s / max(sessions, 1.0) * (1 - 1 / verifiers))
    return run_s * (1 + others_busy / 2)


def steady_state(perf: PerfModel, demand: Demand, verifiers: float, drafts: int, k: int) -> SteadyState | None:
    """Solve the model by fixed-point iteration. Returns None if queues would grow without bound."""
    profile = perf.profile
    requests_per_s = demand.requests_per_s / verifiers
    rounds_per_s = requests_per_s * demand.output_tokens / perf.tau[k]
    cycle_s = 0.0
    for _ in range(MAX_ITERATIONS):
        sessions = 1 + rounds_per_s * cycle_s  # as seen by one of them
        num_tokens = sessions * (1 + k) + requests_per_s * demand.prefill_tokens * cycle_s
        if sessions > 1 + profile.max_sessions or num_tokens >= profile.step_tokens:
            return None
        overhead_s = draft_wait_s(perf, k, rounds_per_s * verifiers, sessions, verifiers=verifiers, drafts=drafts)
        overhead_s += perf.network_s(sessions, k)
        previous_s = cycle_s
        cycle_s = overhead_s + perf.step_s(num_tokens, sessions * demand.context_tokens)
        if cycle_s < 1.002 * previous_s:
            break
    prefill_steps = demand.prefill_tokens / (profile.step_tokens - sessions * (1 + k))
    prefill_s = prefill_steps * (overhead_s + perf.step_s(profile.step_tokens, sessions * demand.context_tokens))
    if (load := requests_per_s * prefill_s) >= 1:
        return None
    # Routers choose the least loaded verifier, so queues are shorter in a larger pool.
    num_queued = load / (1 - load) / math.sqrt(2 * verifiers)
    return SteadyState(k, cycle_s + prefill_s * (1 + num_queued), cycle_s / perf.tau[k])


def reachable_itl_s(idle_itl_s: float, goals: Goals) -> float:
    """Return the lowest ITL to aim for. The further a target is out of reach, the less is spent on approaching it."""
    return idle_itl_s * min(max(MIN_ITL_OVER_IDLE, 1e3 * idle_itl_s / goals.itl_ms), MAX_ITL_OVER_IDLE)


def joint(inputs: PolicyInput, goals: Goals) -> Recommendation:
    """Find the cheapest sizes that meet both targets or, for an unreachable target, come close to an idle cluster."""
    perf = inputs.perf
    pools = inputs.observation.pools
    current_drafts = pools[Side.DRAFT].desired
    if not inputs.demand.output_tokens and inputs.demand.requests_per_s:
        return Recommendation(max(1, pools[Side.VERIFIER].desired), current_drafts, "no output observed yet")
    demand = replace(inputs.demand, requests_per_s=inputs.demand.requests_per_s * goals.headroom)
    unit = VERIFIER_FRACTIONS
    counts = range(unit * max(1, goals.verifiers.min), unit * max(1, inputs.max_verifiers) + 1)

    def best_state(verifiers: float, drafts: int) -> SteadyState:
        ks = _geometric_range(perf.profile.k if drafts else 0)
        states = filter(None, (steady_state(perf, demand, verifiers, drafts, k) for k in ks))
        return min(states, key=lambda state: state.itl_s, default=SteadyState(0, math.inf, math.inf))

    idle = best_state(10**6, 10**6 if inputs.max_drafts else 0)
    ttft_s = max(goals.ttft_ms / 1e3 / TTFT_TAIL_FACTOR, MIN_TTFT_OVER_IDLE * idle.ttft_s)
    itl_s = max(goals.itl_ms / 1e3 / ITL_TAIL_FACTOR, reachable_itl_s(idle.itl_s, goals))

    def overshoot(verifiers: float, drafts: int) -> float:
        state = best_state(verifiers, drafts)
        return max(1.0, state.ttft_s / ttft_s, state.itl_s / itl_s)

    def evaluate(drafts: int) -> tuple[float, float, int, int]:
        """Return whether a target is missed, the cost and both sizes. The smallest tuple is the best option."""
        index = bisect_left(counts, True, hi=len(counts) - 1, key=lambda count: overshoot(count / unit, drafts) <= 1)
        verifiers = counts[index] / unit
        billed = verifiers if verifiers > 2 else math.ceil(verifiers)  # with so few, rounding up dominates the cost
        cost = billed * goals.verifiers.gpus + drafts * goals.drafts.gpus
        factor = overshoot(verifiers, drafts)
        if factor == math.inf:  # overloaded at any size, so prefer to leave the draft pool as it is
            return factor, drafts != current_drafts, math.ceil(verifiers), drafts
        # While a target is missed, a draft worker must cut the overshoot by more than it adds to the cost.
        cost *= factor / (HYSTERESIS if drafts == current_drafts else 1)
        return factor > 1, cost, math.ceil(verifiers), drafts

    nearby = (*_geometric_range(inputs.max_draft_growth * max(1, current_drafts)), current_drafts)
    candidates = {min(max(size, inputs.min_drafts), inputs.max_drafts) for size in nearby}
    nearest, *others = sorted(candidates, key=lambda size: abs(size - current_drafts))
    best = evaluate(nearest)
    for size in others:
        # One solution of the model shows whether this size can be cheaper. A search takes about ten.
        affordable = (best[1] - size * goals.drafts.gpus) / goals.verifiers.gpus
        if best[0] or (affordable >= 1 and overshoot(affordable, size) <= 1):
            best = min(best, evaluate(size))
    missed, _, verifiers, drafts = best
    state = best_state(verifiers, drafts)
    prediction = "queues would grow without bound"
    if state.itl_s < math.inf:
        prediction = (
            f"predicted TTFT {1e3 * state.ttft_s:.0f} ms, ITL {1e3 * state.itl_s:.0f} ms,"
            f" K {state.k}, accepted length {perf.tau[state.k]:.2f}"
        )
    message = (
        f"{demand.requests_per_s:.3g} requests/s ({demand.prefill_tokens:.0f} uncached prompt"
        f" + {demand.output_tokens:.0f} output tokens)"
        f" need {'more than ' if missed else ''}{verifiers} verifiers + {drafts} draft workers; {prediction}"
    )
    return Recommendation(verifiers, drafts, message, misses_targets=bool(missed))


def _geometric_range(last: int) -> list[int]:
    """Return 0, 1, 2, 3, 4, 6, 9, …, ``last``."""
    values = [0]
    while values[-1] < last:
        values.append(min(last, max(values[-1] + 1, values[-1] * 3 // 2)))
    return values


def threshold(inputs: PolicyInput, goals: Goals) -> Recommendation:
    """Size each pool by its own utilisation, without a model."""
    activity = inputs.observation.activity
    assert activity is not None
    sessions = activity.running + min(activity.waiting, inputs.demand.requests_per_s * goals.verifiers.start_s)
    verifiers = math.ceil(sessions / (goals.threshold * inputs.perf.profile.max_sessions))
    busy_drafts = activity.draft_s / activity.duration_s
    drafts = min(math.ceil(busy_drafts / goals.threshold), verifiers)  # capped: batch servers look busy at any count
    return Recommendation(verifiers, drafts, f"{sessions:.0f} sessions and {busy_drafts:.2f} busy draft workers")


POLICIES: Mapping[str, Callable[[PolicyInput, Goals], Recommendation]] = {"joint": joint, "threshold": threshold}
