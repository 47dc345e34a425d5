"""Policies: pure functions from an outlook to the sizes that both pools should have.

**joint** solves a model of the steady state. A verifier runs one step a cycle for all its n sessions; by Little's law

    n = r · c                               r: its rounds a second, answers' tokens over τ(K)
    c = drafts + network + T(rows, context)    rows = n · (1 + K) + c · its prompt tokens a second

and tokens come every c / τ. Draft workers are one batch server for all verifiers: a run is for those that came during
the last. Prompts queue for the rows that answers leave (Pollaczek and Khinchine). More draft workers shorten c, a
larger K lowers r and lengthens T: so one pool's size is worth nothing without the other's, and pairs are searched
for the cheapest that meets both targets.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from paceline.scaling.planning.settings import Curves, Goals
from paceline.scaling.planning.signals import Demand, Observation
from paceline.types.workers import Side

ITL_TAIL, TTFT_TAIL = 1.5, 3.0  # times the mean, which the model gives: what the slower requests see
WORTH_A_CHANGE = 1.03  # other sizes of the draft pool must be cheaper by so much than the present one
PARTS = 8  # of a verifier: compared by whole ones, draft workers would come and go with every rounding
ITERATIONS = 40


@dataclass(frozen=True, slots=True)
class Outlook:
    """What a policy goes by."""

    look: Observation
    demand: Demand
    curves: Curves
    most_drafts: int  # that can be had


@dataclass(frozen=True, slots=True)
class Sizes:
    """Of both pools, and why."""

    verifiers: int
    drafts: int
    why: str


@dataclass(frozen=True, slots=True)
class SteadyState:
    """Mean seconds."""

    k: int
    ttft_s: float
    itl_s: float


def draft_wait_s(
    curves: Curves, k: int, rounds_per_s: float, sessions: float, *, verifiers: float, drafts: float
) -> float:
    """How long a verifier waits for the drafts of its sessions, where all together ask for so many rounds a second."""
    if not k:
        return 0.0
    fixed_s, own_s = curves.draft_s(k, 0), curves.draft_s(k, sessions / drafts)
    load = (curves.draft_s(k, 1) - fixed_s) * rounds_per_s / drafts
    run_s = min(max(own_s, fixed_s / max(1 - load, 1e-9)), curves.draft_s(k, sessions * verifiers / drafts))
    others_busy = min(1.0, own_s * rounds_per_s / max(sessions, 1.0) * (1 - 1 / verifiers))
    return run_s * (1 + others_busy / 2)


def steady_state(curves: Curves, demand: Demand, verifiers: float, drafts: int, k: int) -> SteadyState | None:
    """None if there is none: queues would grow."""
    profile, rate = curves.profile, demand.rate / verifiers
    rounds, cycle_s = rate * demand.answer / curves.tau[k], 0.0
    for _ in range(ITERATIONS):
        sessions = 1 + rounds * cycle_s  # as one of them sees it
        rows = sessions * (1 + k) + rate * demand.computed * cycle_s
        if sessions > 1 + profile.max_sessions or rows >= profile.step_tokens:
            return None
        beside_s = draft_wait_s(curves, k, rounds * verifiers, sessions, verifiers=verifiers, drafts=drafts)
        beside_s += curves.network_s(sessions)
        before_s, cycle_s = cycle_s, beside_s + curves.step_s(rows, sessions * demand.context)
        if cycle_s < 1.002 * before_s:
            break
    steps = demand.computed / (profile.step_tokens - sessions * (1 + k))
    prompt_s = steps * (beside_s + curves.step_s(profile.step_tokens, sessions * demand.context))
    if rate * prompt_s >= 1:
        return None
    # Half the queue of one server alone: routers choose the least busy.
    return SteadyState(k, cycle_s + prompt_s * (1 + 1 / (1 - rate * prompt_s)) / 2, cycle_s / curves.tau[k])


def joint(outlook: Outlook, goals: Goals) -> Sizes:
    """The cheapest sizes that meet both targets, or else come as near as a verifier with little to do."""
    curves, expected, pools = outlook.curves, outlook.demand, outlook.look.pools
    if not expected.answer and expected.rate:
        return Sizes(max(1, pools[Side.VERIFIER].desired), pools[Side.DRAFT].desired, "no answer was seen yet")
    demand = Demand(expected.rate * goals.headroom, expected.computed, expected.answer, expected.context)
    counts = range(PARTS * max(1, goals.verifiers.min), PARTS * max(1, goals.verifiers.max) + 1)

    def best(verifiers: float, drafts: int) -> SteadyState:
        ks = _some(curves.profile.k if drafts else 0)
        states = filter(None, (steady_state(curves, demand, verifiers, drafts, k) for k in ks))
        return min(states, key=lambda state: state.itl_s, default=SteadyState(0, math.inf, math.inf))

    idle = best(10**6, 10**6 if outlook.most_drafts else 0)  # a target that it misses would else take every GPU
    ttft_s = max(goals.ttft_ms / 1e3 / TTFT_TAIL, 1.25 * idle.ttft_s)
    itl_s = max(goals.itl_ms / 1e3 / ITL_TAIL, 1.25 * idle.itl_s)

    def miss(verifiers: float, drafts: int) -> float:
        state = best(verifiers, drafts)
        return max(1.0, state.ttft_s / ttft_s, state.itl_s / itl_s)

    def option(drafts: int) -> tuple[float, float, int, int]:
        fewest = bisect_left(counts, True, hi=len(counts) - 1, key=lambda count: miss(count / PARTS, drafts) <= 1)
        verifiers = counts[fewest] / PARTS
        paid = verifiers if verifiers > 2 else math.ceil(verifiers)  # of so few, rounding is most of the cost
        cost = paid * goals.verifiers.gpus + drafts * goals.drafts.gpus
        missed, same = miss(verifiers, drafts), drafts == pools[Side.DRAFT].desired
        if missed == math.inf:  # overloaded whatever is done: no time to take draft workers away
            return missed, not same, math.ceil(verifiers), drafts
        return round(missed, 1), cost / (WORTH_A_CHANGE if same else 1), math.ceil(verifiers), drafts

    most = outlook.most_drafts
    near = _some(4 * max(1, pools[Side.DRAFT].desired))
    sizes = {min(max(each, goals.drafts.min), most) for each in (*near, pools[Side.DRAFT].desired)}
    missed, _, verifiers, drafts = min(map(option, sizes))
    state = best(verifiers, drafts)
    load = f"{demand.rate:.3g} requests/s of {demand.computed:.0f} + {demand.answer:.0f} tokens"
    outcome = (
        f"K {state.k}, τ {curves.tau[state.k]:.2f}, TTFT {1e3 * state.ttft_s:.0f} ms, ITL {1e3 * state.itl_s:.0f} ms"
    )
    need = "need more than" if missed > 1 else "need"
    return Sizes(verifiers, drafts, f"{load} {need} {verifiers} + {drafts} workers: {outcome}")


def _some(most: int) -> list[int]:
    """0, 1, 2, 3, 4, 6, 9, … and the last."""
    counts = [0]
    while counts[-1] < most:
        counts.append(min(most, max(counts[-1] + 1, counts[-1] * 3 // 2)))
    return counts


def threshold(outlook: Outlook, goals: Goals) -> Sizes:
    """Each pool by itself, without a model."""
    seen = outlook.look.activity
    assert seen is not None
    sessions = seen.running + min(seen.waiting, outlook.demand.rate * goals.verifiers.start_s)
    verifiers = math.ceil(sessions / (goals.threshold * outlook.curves.profile.max_sessions))
    drafting = seen.draft_s / seen.seconds
    drafts = min(math.ceil(drafting / goals.threshold), verifiers)  # a batch server is busy however many there are
    return Sizes(verifiers, drafts, f"{sessions:.0f} sessions, and work for {drafting:.2f} draft workers")


POLICIES: Mapping[str, Callable[[Outlook, Goals], Sizes]] = {"joint": joint, "threshold": threshold}
