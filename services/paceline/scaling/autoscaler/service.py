"""One turn of the autoscaler: read sizes and metrics, have the planner decide, apply it, and say so.

A size is written at the version at which it was read, so that nobody's change is overwritten. One that somebody else
has changed is left alone for OTHER_OWNER_S: two owners would else take turns for ever.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable
from dataclasses import replace
from datetime import UTC, datetime
from http import HTTPStatus

from opentelemetry.trace import Tracer

from paceline.registry.kube import Kube, KubeError, Object
from paceline.runtime.rate_limited_log import RateLimitedLogger
from paceline.scaling.autoscaler.scraping import Intervals, Pages
from paceline.scaling.autoscaler.settings import AutoscalerConfig
from paceline.scaling.planning.planner import Decision, Planner, Reason
from paceline.scaling.planning.settings import PoolLimits
from paceline.scaling.planning.signals import Observation, PoolSize
from paceline.telemetry import metrics, names
from paceline.telemetry.exposition import exposition
from paceline.telemetry.series import Book
from paceline.types.workers import Side

log = logging.getLogger(__name__)

OTHER_OWNER_S = 300.0
_ORDINARY = {
    Reason.STEADY,
    Reason.LOAD,
    Reason.PROBE,
    Reason.COOLDOWN,
    Reason.SETTLING,
    Reason.IN_FLIGHT,
    Reason.DRY_RUN,
}


class Autoscaler:
    """
    Args:
        scrape: all metrics, as they are now.
        leads: whether this one may act just now. Others look too, so that they know the load when they take over.
        clock: monotonic seconds.
    """

    def __init__(
        self,
        config: AutoscalerConfig,
        kube: Kube,
        scrape: Callable[[], Awaitable[Pages]],
        *,
        leads: Callable[[], bool],
        clock: Callable[[], float],
        tracer: Tracer,
    ) -> None:
        self._config, self._kube, self._scrape = config, kube, scrape
        self._leads, self._clock, self._tracer = leads, clock, tracer
        pools = {Side.VERIFIER: config.verifiers, Side.DRAFT: config.drafts}
        self._names = {side: pool.deployment for side, pool in pools.items() if pool.deployment}
        without = {} if Side.DRAFT in self._names else {"drafts": PoolLimits(min=0, max=0)}
        self._planner = Planner(config.profile, config.goals.model_copy(update=without))
        self._intervals, self._book, self._complain = Intervals(config.model), Book(), RateLimitedLogger(log)
        self._scales: dict[Side, Object] = {}
        self._meant: dict[Side, int] = {}  # sizes, as of this leader's last turn
        self._theirs_until = dict.fromkeys(Side, -math.inf)
        self._last = Reason.STEADY

    def text(self) -> str:
        """Its metrics. Sizes are told by a leader that knows them, and by nobody else: 0 would be followed."""
        self._book.number(metrics.SCALE_LEADER).set(self._leads())
        totals = dict(self._book.totals())
        for side, size in self._meant.items() if self._leads() else ():
            totals[metrics.DESIRED_REPLICAS.name, (self._names[side],)] = [size]
        return exposition(metrics.of("autoscaler"), totals)

    async def turn(self) -> Decision | None:
        """What was decided; None if another leads."""
        try:
            decision = self._planner.decide(await self._look())
            if self._leads():
                decision = await self._apply(decision)
        except KubeError as error:
            conflict = error.status == HTTPStatus.CONFLICT
            self._meant = self._meant if conflict else {}  # a write that got no answer may have happened
            decision = Decision(
                Reason.CONFLICT if conflict else Reason.API_ERROR, str(error), None, self._config.goals.interval_s
            )
        if not self._leads():
            self._meant = {}
            return None
        await self._tell(decision)
        return decision

    async def _look(self) -> Observation:
        pages, now = await self._scrape(), self._clock()
        activity = self._intervals.since_last(pages, now)
        for side, name in self._names.items():
            self._scales[side] = await self._kube.call("GET", f"deployments/{name}/scale")
        known = any(pages.values())  # else nothing says that workers are missing
        ready = {side: len(pages[side.value]) if known else self._size(side) for side in Side}
        return Observation(now, {side: PoolSize(self._size(side), ready[side]) for side in Side}, activity)

    def _size(self, side: Side) -> int:
        return int(self._scales.get(side, {}).get("spec", {}).get("replicas", 0))  # 0 is left out

    async def _apply(self, decision: Decision) -> Decision:
        now, exports = self._clock(), self._config.mode == "export"
        for side in self._names:
            if not exports and self._meant.get(side, self._size(side)) != self._size(side):
                self._theirs_until[side] = now + OTHER_OWNER_S
            self._meant[side] = self._size(side)
        if decision.change is None:
            return decision
        side, size = decision.change
        if (left_s := self._theirs_until[side] - now) > 0:
            why = f"somebody else set {self._names[side]} to {self._size(side)}, not {size}: is there an HPA?"
            return Decision(Reason.OTHER_OWNER, why, hold_s=left_s)
        if not exports:
            await self._kube.call(
                "PUT", f"deployments/{self._names[side]}/scale", self._scales[side] | {"spec": {"replicas": size}}
            )
        self._meant[side] = size
        return replace(decision, reason=Reason.DRY_RUN) if exports else decision

    async def _tell(self, decision: Decision) -> None:
        """In the log, a metric and a trace; to Kubernetes changes, and the first of a row of holds."""
        log.info("%s", decision)
        self._book.number(metrics.SCALE_DECISIONS, decision.reason.value).add()
        with self._tracer.start_span(names.AUTOSCALE, attributes={names.REASON: decision.reason.value}) as span:
            span.add_event(str(decision))
        repeated, self._last = decision.reason is self._last, decision.reason
        if repeated and (decision.change is None or decision.reason is Reason.DRY_RUN):
            return
        try:
            await self._kube.call("POST", "events", self._event(decision))
        except KubeError as error:
            self._complain("an event was not written: %s", error)

    def _event(self, decision: Decision) -> Object:
        side = decision.change[0] if decision.change else Side.VERIFIER
        about = {
            "apiVersion": "apps/v1",
            "kind": "Deployment",
            "name": self._names[side],
            "namespace": self._kube.namespace,
        }
        return {
            "metadata": {"generateName": f"{self._names[side]}-"},
            "involvedObject": about | {"uid": self._scales.get(side, {}).get("metadata", {}).get("uid", "")},
            "type": "Normal" if decision.reason in _ORDINARY else "Warning",
            "reason": decision.reason.title().replace("_", ""),
            "message": str(decision),
            "source": {"component": "paceline-autoscaler"},
            **dict.fromkeys(("firstTimestamp", "lastTimestamp"), datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")),
        }
