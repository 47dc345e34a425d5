"""The autoscaler's loop: read pool sizes and metrics, plan, apply the decision and report it.

A pool that another controller has resized is left alone for ``OTHER_OWNER_HOLD_S``, or the two would keep undoing each
other.
"""

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace

from opentelemetry.trace import Tracer

from paceline.autoscaler.kubernetes.pools import PoolError, Pools
from paceline.autoscaler.kubernetes.scraping import ActivityTracker, Scrapes
from paceline.autoscaler.kubernetes.settings import AutoscalerConfig
from paceline.autoscaler.kubernetes.summary import summarise
from paceline.autoscaler.planning.decision import Decision, Reason
from paceline.autoscaler.planning.observation import Observation, PoolSize
from paceline.autoscaler.planning.planner import Planner
from paceline.autoscaler.planning.settings import Profile
from paceline.common.types.workers import Side
from paceline.telemetry import metrics, names
from paceline.telemetry.exposition import render
from paceline.telemetry.registry import MetricRegistry

log = logging.getLogger(__name__)

OTHER_OWNER_HOLD_S = 300.0


class Autoscaler:
    """Only the leader acts. Standby replicas also observe, so that they know the load when they take over."""

    def __init__(
        self,
        config: AutoscalerConfig,
        pools: Pools,
        scrape: Callable[[], Awaitable[Scrapes]],
        *,
        is_leader: Callable[[], bool],
        clock: Callable[[], float],  # monotonic seconds
        tracer: Tracer,
        unix_time: Callable[[], float] = time.time,
    ) -> None:
        self._unix_time = unix_time
        self._config = config
        self._pools = pools
        self._scrape = scrape
        self._is_leader = is_leader
        self._clock = clock
        self._tracer = tracer
        self._deployments = config.deployments
        self._planner = Planner(config.profile, config.goals, scales_drafts=Side.DRAFT in self._deployments)
        self._is_restored = False
        self._tracker = ActivityTracker(config.model)
        self._registry = MetricRegistry()
        self._sizes: Mapping[Side, int] = {}  # as last read
        self._ready: Mapping[Side, int] = {}
        self._desired: dict[Side, int] = {}  # as of this leader's last iteration
        self._other_owner_until = dict.fromkeys(Side, -math.inf)
        self._latest: Decision | None = None  # of this leader
        self._latest_unix_time = 0.0

    @property
    def profile(self) -> Profile:
        return self._planner.profile

    def render_metrics(self) -> str:
        """Only a leader that knows the desired sizes exports them, because KEDA or an HPA would act on a 0."""
        self._registry.scalar(metrics.SCALE_LEADER).set(self._is_leader())
        totals = dict(self._registry.totals())
        for side, size in self._desired.items() if self._is_leader() else ():
            totals[metrics.DESIRED_REPLICAS.name, (self._deployments[side],)] = [size]
            totals[metrics.READY_REPLICAS.name, (self._deployments[side],)] = [self._ready[side]]
            if self._latest is not None and side in self._latest.needed:
                totals[metrics.NEEDED_REPLICAS.name, (self._deployments[side],)] = [self._latest.needed[side]]
        return render("autoscaler", totals)

    def status(self) -> dict[str, object]:
        """Describe the last decision. It is empty on a standby replica, and until the load has been measured."""
        if self._latest is None or not self._is_leader():
            return {}
        return {
            "reason": self._latest.reason.value,
            "summary": summarise(self._latest, self._latest_unix_time),
            "age_s": self._unix_time() - self._latest_unix_time,
        }

    def saved_state(self) -> str | None:
        """Return what the next autoscaler should start from, or None while the stored state is still the latest."""
        state = self._planner.save(self._unix_time())
        return None if state is None else state.model_dump_json()

    async def run(self) -> None:
        """Decide every ``interval_s``, until cancelled."""
        while True:
            await self.run_once()
            await asyncio.sleep(self._config.goals.interval_s)

    async def run_once(self) -> Decision | None:
        """Return the decision, or None if this replica is not the leader."""
        is_first_reading = not self._ready
        try:
            if not self._is_restored:
                await self._restore()
            decision = self._planner.decide(await self._observe())
            if self._is_leader():
                decision = await self._apply(decision)
        except PoolError as error:
            if error.reason is Reason.API_ERROR:  # a write without a response may still have been applied
                self._desired = {}
            decision = Decision(error.reason, str(error), hold_s=self._config.goals.interval_s)
        if not self._is_leader():
            self._desired = {}
            self._latest = None
            return None
        self._record(decision)
        if not (is_first_reading and decision.reason is Reason.NO_METRICS):  # the load takes two readings
            await self._announce(decision)
        return decision

    async def _restore(self) -> None:
        if (state := await self._pools.saved_state()) is not None:
            self._planner.restore(state, self._unix_time())
        self._is_restored = True

    async def _observe(self) -> Observation:
        scrapes = await self._scrape()
        now = self._clock()
        # Parsing a large fleet's metrics must not delay the renewal of the leader's lease.
        activity = await asyncio.to_thread(self._tracker.update, scrapes, now)
        self._sizes = await self._pools.sizes()
        resolved = any(scrapes.values())  # without DNS results, there is no evidence that workers are missing
        self._ready = {side: len(scrapes[side.value]) if resolved else self._sizes.get(side, 0) for side in Side}
        pools = {side: PoolSize(self._sizes.get(side, ready), ready) for side, ready in self._ready.items()}
        return Observation(now, pools, activity, self._tracker.report)

    async def _apply(self, decision: Decision) -> Decision:
        now = self._clock()
        dry_run = self._config.mode == "export"
        for side in self._deployments:
            if not dry_run and self._desired.get(side, self._sizes[side]) != self._sizes[side]:
                self._other_owner_until[side] = now + OTHER_OWNER_HOLD_S
            self._desired[side] = self._sizes[side]
        if decision.change is None:
            return decision
        side, size = decision.change
        name = self._deployments[side]
        if (remaining_s := self._other_owner_until[side] - now) > 0:
            message = f"{name} needs {size} replicas but was set to {self._sizes[side]} externally; check for an HPA"
            return replace(decision, reason=Reason.OTHER_OWNER, message=message, change=None, hold_s=remaining_s)
        if not dry_run:
            await self._pools.resize(side, size)
        self._desired[side] = size
        return replace(decision, reason=Reason.DRY_RUN) if dry_run else decision

    def _record(self, decision: Decision) -> None:
        log.info("%s", decision)
        self._registry.scalar(metrics.SCALE_DECISIONS, decision.reason.value).inc()
        with self._tracer.start_span(names.AUTOSCALE, attributes={names.REASON: decision.reason.value}) as span:
            span.add_event(str(decision))

    async def _announce(self, decision: Decision) -> None:
        """Announce a change, or the first of a run of holds."""
        repeated = self._latest is not None and decision.reason is self._latest.reason
        self._latest = decision
        self._latest_unix_time = self._unix_time()
        if repeated and (decision.change is None or decision.reason is Reason.DRY_RUN):
            return
        await self._pools.announce(decision)
