"""One decision after the other: observe → predict (``signals``) → propose (``policies``) → constrain → apply.

Whoever drives it applies a decision, or doesn't; the next look tells. A decision changes one pool at most, growth
first. Where it doesn't do what was proposed it says why, and until when at the latest:

    reason           while                                             ends after
    no_metrics       they are missing                                  blind_s; then pools get their fallback
    implausible      they contradict each other                        the same
    cooldown         the pool was changed lately                       cooldown_s
    settling         more was proposed lately, or is not known yet     settle_s
    in_flight        workers are coming that this change relies on     twice their start_s
    unschedulable    those asked for didn't come: no more are          twice their start_s; then one more is
    budget           there are no GPU-hours for it                     each look: it is refused anew

Workers that are coming count as there. They are cancelled when load falls, without waiting for it to settle. Those that
don't come are planned without, so that verifiers make up for draft workers; they stay asked for.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum

from paceline.scaling.planning.policies import POLICIES, Outlook, Sizes
from paceline.scaling.planning.settings import Goals, Profile
from paceline.scaling.planning.signals import Forecast, Observation, PoolSize, doubt, ratio
from paceline.types.workers import Side

MOST_GROWTH = 4  # times, in one decision: so much a metric can cost that lies plausibly
URGENT = 1.1  # times: growth by so much waits for no cooldown
HOUR_S, SAVED_HOURS = 3600.0, 12


class Reason(StrEnum):
    """Of a decision. The last four are of whoever applies it."""

    STEADY = "steady"
    LOAD = "load"
    PROBE = "probe"
    FALLBACK = "fallback"
    NO_METRICS = "no_metrics"
    IMPLAUSIBLE = "implausible"
    COOLDOWN = "cooldown"
    SETTLING = "settling"
    IN_FLIGHT = "in_flight"
    UNSCHEDULABLE = "unschedulable"
    BUDGET = "budget"
    DRY_RUN = "dry_run"
    CONFLICT = "conflict"
    OTHER_OWNER = "other_owner"
    API_ERROR = "api_error"


@dataclass(frozen=True, slots=True)
class Decision:
    """A pool's new size, or none."""

    reason: Reason
    why: str
    change: tuple[Side, int] | None = None
    hold_s: float = 0.0  # after which a hold is over, at the latest

    def __str__(self) -> str:
        what = f"{self.change[0].value}s to {self.change[1]}" if self.change else "no change"
        return f"{what} ({self.reason}{f', {self.hold_s:.0f} s at most' if self.hold_s else ''}): {self.why}"


@dataclass(slots=True)
class _Pool:
    """What is remembered of one. Moments are seconds."""

    size: PoolSize
    changed_at: float = -math.inf
    awaited_until: float = math.inf  # workers that are missing; infinite while none is
    proposed: deque[tuple[float, int]] = field(default_factory=deque)  # lately

    def see(self, size: PoolSize, now: float, before: float, patience_s: float) -> None:
        if size.desired != self.size.desired:
            self.changed_at = before
        if size.ready >= size.desired:
            self.awaited_until = math.inf
        elif not size.ready and self.size.ready:  # all at once: no pod that is merely replaced
            self.awaited_until = now
        elif self.awaited_until == math.inf or size.ready > self.size.ready:
            self.awaited_until = now + patience_s
        self.size = size

    def most(self, since: float) -> int:
        return max(size for moment, size in self.proposed if moment >= since)


class Planner:
    """Of one pair of pools."""

    def __init__(self, profile: Profile, goals: Goals) -> None:
        self._profile, self._goals, self._forecast = profile, goals, Forecast(profile, goals)
        self._pools: dict[Side, _Pool] = {}
        self._now = self._sighted_at = self._drafted_at = 0.0
        self._saved = 0.0  # GPU-hours; none at a start, so that restarts can't overspend

    def decide(self, look: Observation) -> Decision:
        """To be called about every ``interval_s``."""
        before = self._pools[Side.VERIFIER].size.ready if self._pools else 0
        verifiers = max(before, look.pools[Side.VERIFIER].ready)
        self._observe(look)
        if look.activity is None:
            return self._blind(Reason.NO_METRICS, "metrics are missing")
        if wrong := doubt(look.activity, verifiers, self._profile):
            return self._blind(Reason.IMPLAUSIBLE, wrong)
        self._sighted_at = look.now
        self._forecast.add(look)
        sizes = self._propose(look)
        decision = self._constrain({Side.VERIFIER: max(1, sizes.verifiers), Side.DRAFT: sizes.drafts})
        return replace(decision, why="; ".join(filter(None, (decision.why, sizes.why, _seen(look)))))

    def _observe(self, look: Observation) -> None:
        now = look.now
        if not self._pools:
            self._now = self._sighted_at = self._drafted_at = now
            self._pools = {s: _Pool(look.pools[s], proposed=deque([(now, look.pools[s].desired)])) for s in Side}
        if self._goals.gpu_hours_per_day is not None:
            hourly = self._goals.gpu_hours_per_day / 24
            self._saved = min(SAVED_HOURS * hourly, self._saved + (hourly - self._gpus()) * (now - self._now) / HOUR_S)
        for side, pool in self._pools.items():
            pool.see(look.pools[side], now, self._now, 2 * self._goals.of(side).start_s)
        if look.pools[Side.DRAFT].ready:
            self._drafted_at = now
        self._now = now

    def _gpus(self) -> float:
        return sum(pool.size.desired * self._goals.of(side).gpus for side, pool in self._pools.items())

    def _blind(self, reason: Reason, why: str) -> Decision:
        for pool in self._pools.values():  # what was not seen is no reason to shrink afterwards
            pool.proposed = deque([(self._now, pool.size.desired)])
        left_s = self._sighted_at + self._goals.blind_s - self._now
        if left_s > 0:
            return Decision(reason, why, hold_s=left_s)
        why = f"{why}, for {self._now - self._sighted_at:.0f} s now"
        for side, pool in self._pools.items():
            limits = self._goals.of(side)
            if pool.size.desired < (least := min(max(limits.fallback, limits.min), limits.max)):
                return Decision(Reason.FALLBACK, why, (side, least))
        return Decision(Reason.FALLBACK, f"{why}; pools have their fallback, or more")

    def _propose(self, look: Observation) -> Sizes:
        policy, drafts = POLICIES[self._goals.policy], self._pools[Side.DRAFT]
        outlook = Outlook(look, self._forecast.demand(), self._forecast.curves(), self._goals.drafts.max)
        sizes = policy(outlook, self._goals)
        if drafts.awaited_until > look.now:
            return sizes
        without = policy(replace(outlook, most_drafts=drafts.size.ready), self._goals)
        return Sizes(without.verifiers, sizes.drafts, f"draft workers don't come, so {without.why}")

    def _constrain(self, wanted: Mapping[Side, int]) -> Decision:
        """The first change that nothing holds, else the first hold."""
        goals, now, found = self._goals, self._now, []
        for side, pool in self._pools.items():
            probe = side is Side.DRAFT and not wanted[side] and now >= self._drafted_at + goals.probe_s
            size = min(max(wanted[side], goals.of(side).min, int(probe)), goals.of(side).max)
            pool.proposed.append((now, size))
            while pool.proposed[0][0] < now - goals.settle_s:
                pool.proposed.popleft()
            if size > pool.size.desired:
                found.append((0, self._grow(side, size, Reason.PROBE if probe else Reason.LOAD)))
            elif size < pool.size.desired:
                found.append((1, self._shrink(side)))
        if (cut := self._overspent()) is not None:
            found.append((2, cut))
        ranked = sorted(((rank, self._cooled(each)) for rank, each in found), key=lambda x: (not x[1].change, x[0]))
        return ranked[0][1] if ranked else Decision(Reason.STEADY, "")

    def _cooled(self, decision: Decision) -> Decision:
        if decision.change is None:
            return decision
        side, size = decision.change
        left_s = self._pools[side].changed_at + self._goals.cooldown_s - self._now
        desired = self._pools[side].size.desired
        if left_s <= 0 or size >= max(URGENT * desired, desired + 2):
            return decision
        return Decision(Reason.COOLDOWN, f"{size} {side.value}s next", hold_s=left_s)

    def _grow(self, side: Side, size: int, reason: Reason) -> Decision:
        pool, limits = self._pools[side], self._goals.of(side)
        now, desired = self._now, pool.size.desired
        if pool.awaited_until <= now:
            size, left_s = desired + 1, max(pool.awaited_until, pool.changed_at) + 2 * limits.start_s - now
            if left_s > 0:
                return Decision(
                    Reason.UNSCHEDULABLE, f"{pool.size.ready} of {desired} {side.value}s came", hold_s=left_s
                )
        affordable = desired + self._spare_gpus() / limits.gpus
        size = max(limits.min, int(min(size, MOST_GROWTH * max(1, desired), affordable)))
        if size <= desired:
            return Decision(Reason.BUDGET, f"{self._saved:.2f} GPU-hours are saved", hold_s=self._goals.interval_s)
        return Decision(reason, "", (side, size))

    def _shrink(self, side: Side) -> Decision:
        pool, goals, now = self._pools[side], self._goals, self._now
        settled, lately = pool.most(now - goals.settle_s), pool.most(now - goals.cooldown_s)
        size = min(settled, max(lately, pool.size.ready))
        if size >= pool.size.desired:
            last = max(moment for moment, each in pool.proposed if each >= pool.size.desired)
            return Decision(
                Reason.SETTLING, f"fewer {side.value}s next", hold_s=last + goals.settle_s + goals.interval_s - now
            )
        for other, its in self._pools.items():
            if other is not side and size < pool.size.ready and now < its.awaited_until < math.inf:
                return Decision(Reason.IN_FLIGHT, f"{other.value}s are coming", hold_s=its.awaited_until - now)
        return Decision(Reason.LOAD, "", (side, size))

    def _spare_gpus(self) -> float:
        """Beside those there are, that the budget would pay for an hour."""
        daily = self._goals.gpu_hours_per_day
        return math.inf if daily is None else daily / 24 + self._saved - self._gpus()

    def _overspent(self) -> Decision | None:
        """Once nothing is saved, the dearer pool gives up what the budget doesn't pay."""
        if self._saved >= 0 or (over := self._saved - self._spare_gpus()) <= 1e-9:
            return None
        for side in sorted(Side, key=lambda each: -self._pools[each].size.desired * self._goals.of(each).gpus):
            limits, desired = self._goals.of(side), self._pools[side].size.desired
            size = max(limits.min, int(side is Side.VERIFIER), desired - math.ceil(over / limits.gpus))
            if size < desired:
                return Decision(Reason.BUDGET, "the GPU-hours are spent", (side, size))
        return None


def _seen(look: Observation) -> str:
    seen = look.activity
    assert seen is not None
    ttft_ms, itl_ms = 1e3 * ratio(seen.first_token_s, seen.started), 1e3 * ratio(seen.between_tokens_s, seen.tokens)
    acceptance = f"{seen.accepted / seen.judged:.2f}" if seen.judged else "unknown"
    idle = " and ".join(f"{max(0.0, 1 - look.busy(side)):.0%}" for side in Side)
    latencies = f"TTFT {ttft_ms:.0f} ms, ITL {itl_ms:.0f} ms"
    return f"seen {latencies}, acceptance {acceptance}, {seen.waiting:.0f} waiting, idle {idle}"
