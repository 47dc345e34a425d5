"""One iteration of the autoscaler: read pool sizes and metrics, plan, apply the decision and report it.

A size is written with the resource version at which it was read, so no concurrent change is overwritten. A pool that
another controller has resized is left alone for ``OTHER_OWNER_HOLD_S``, or the two would keep undoing each other.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from datetime import UTC, datetime
from http import HTTPStatus

from opentelemetry.trace import Tracer

from paceline.discovery.kube import Kube, KubeError, Object
from paceline.runtime.rate_limited_log import RateLimitedLogger
from paceline.scaling.autoscaler.leader import read_saved_state
from paceline.scaling.autoscaler.scraping import ActivityTracker, Scrapes
from paceline.scaling.autoscaler.settings import AutoscalerConfig
from paceline.scaling.planning.planner import Decision, Planner, Reason
from paceline.scaling.planning.signals import Observation, PoolSize
from paceline.scaling.planning.state import PlannerState
from paceline.telemetry import metrics, names
from paceline.telemetry.exposition import render
from paceline.telemetry.registry import MetricRegistry
from paceline.types.workers import Side

log = logging.getLogger(__name__)

OTHER_OWNER_HOLD_S = 300.0
# Kubernetes events for any other reason are warnings.
_NORMAL = {Reason.STEADY, Reason.LOAD, Reason.PROBE, Reason.COOLDOWN, Reason.SETTLING, Reason.IN_FLIGHT, Reason.DRY_RUN}


class Autoscaler:
    """Only the leader acts. Standby replicas also observe, so that they know the load when they take over."""

    def __init__(
        self,
        config: AutoscalerConfig,
        kube: Kube,
        scrape: Callable[[], Awaitable[Scrapes]],
        *,
        is_leader: Callable[[], bool],
        clock: Callable[[], float],  # monotonic seconds
        tracer: Tracer,
        unix_time: Callable[[], float] = time.time,
    ) -> None:
        self._unix_time = unix_time
        self._config = config
        self._kube = kube
        self._scrape = scrape
        self._is_leader = is_leader
        self._clock = clock
        self._tracer = tracer
        pools = {Side.VERIFIER: config.verifiers, Side.DRAFT: config.drafts}
        self._deployments = {side: pool.deployment for side, pool in pools.items() if pool.deployment}
        self._planner = Planner(config.profile, config.goals, scales_drafts=Side.DRAFT in self._deployments)
        self._is_restored = False
        self._tracker = ActivityTracker(config.model)
        self._registry = MetricRegistry()
        self._warn = RateLimitedLogger(log)
        self._scales: dict[Side, Object] = {}  # scale subresources, as last read
        self._desired: dict[Side, int] = {}  # as of this leader's last iteration
        self._other_owner_until = dict.fromkeys(Side, -math.inf)
        self._last_reason = Reason.STEADY

    def render_metrics(self) -> str:
        """Only a leader that knows the desired sizes exports them, because KEDA or an HPA would act on a 0."""
        self._registry.scalar(metrics.SCALE_LEADER).set(self._is_leader())
        totals = dict(self._registry.totals())
        for side, size in self._desired.items() if self._is_leader() else ():
            totals[metrics.DESIRED_REPLICAS.name, (self._deployments[side],)] = [size]
        return render("autoscaler", totals)

    def saved_state(self) -> str | None:
        """Return what the next autoscaler should start from, or None while the stored state is still the latest."""
        state = self._planner.save(self._unix_time())
        return None if state is None else state.model_dump_json()

    async def run_once(self) -> Decision | None:
        """Return the decision, or None if this replica is not the leader."""
        try:
            if not self._is_restored:
                self._restore(await read_saved_state(self._kube, self._config.lease))
            decision = self._planner.decide(await self._observe())
            if self._is_leader():
                decision = await self._apply(decision)
        except KubeError as error:
            reason = Reason.CONFLICT if error.status == HTTPStatus.CONFLICT else Reason.API_ERROR
            if reason is Reason.API_ERROR:  # a write without a response may still have been applied
                self._desired = {}
            decision = Decision(reason, str(error), hold_s=self._config.goals.interval_s)
        if not self._is_leader():
            self._desired = {}
            return None
        await self._report(decision)
        return decision

    def _restore(self, saved: str) -> None:
        self._is_restored = True
        if saved:
            try:
                self._planner.restore(PlannerState.model_validate_json(saved), self._unix_time())
            except ValueError:
                log.warning(
                    "the state in the Lease %s is damaged or from a newer release; ignoring it", self._config.lease
                )

    async def _observe(self) -> Observation:
        scrapes = await self._scrape()
        now = self._clock()
        # Parsing a large fleet's metrics must not delay the renewal of the leader's lease.
        activity = await asyncio.to_thread(self._tracker.update, scrapes, now)
        for side, name in self._deployments.items():
            self._scales[side] = await self._kube.call("GET", f"deployments/{name}/scale")
        resolved = any(scrapes.values())  # without DNS results, there is no evidence that workers are missing
        ready = {side: len(scrapes[side.value]) if resolved else self._replicas(side) for side in Side}
        desired = {side: self._replicas(side) if side in self._deployments else ready[side] for side in Side}
        return Observation(now, {side: PoolSize(desired[side], ready[side]) for side in Side}, activity)

    def _replicas(self, side: Side) -> int:
        return int(self._scales.get(side, {}).get("spec", {}).get("replicas", 0))  # the API omits a 0

    async def _apply(self, decision: Decision) -> Decision:
        now = self._clock()
        dry_run = self._config.mode == "export"
        for side in self._deployments:
            if not dry_run and self._desired.get(side, self._replicas(side)) != self._replicas(side):
                self._other_owner_until[side] = now + OTHER_OWNER_HOLD_S
            self._desired[side] = self._replicas(side)
        if decision.change is None:
            return decision
        side, size = decision.change
        name = self._deployments[side]
        if (remaining_s := self._other_owner_until[side] - now) > 0:
            message = f"{name} needs {size} replicas but was set to {self._replicas(side)} externally; check for an HPA"
            return Decision(Reason.OTHER_OWNER, message, hold_s=remaining_s)
        if not dry_run:
            await self._kube.call("PUT", f"deployments/{name}/scale", self._scales[side] | {"spec": {"replicas": size}})
        self._desired[side] = size
        return replace(decision, reason=Reason.DRY_RUN) if dry_run else decision

    async def _report(self, decision: Decision) -> None:
        """Log, count and trace the decision. Changes and the first of a run of holds also become Kubernetes events."""
        log.info("%s", decision)
        self._registry.scalar(metrics.SCALE_DECISIONS, decision.reason.value).inc()
        with self._tracer.start_span(names.AUTOSCALE, attributes={names.REASON: decision.reason.value}) as span:
            span.add_event(str(decision))
        repeated = decision.reason is self._last_reason
        self._last_reason = decision.reason
        if repeated and (decision.change is None or decision.reason is Reason.DRY_RUN):
            return
        try:
            await self._kube.call("POST", "events", self._event(decision))
        except KubeError as error:
            self._warn("failed to create a Kubernetes event: %s", error)

    def _event(self, decision: Decision) -> Object:
        side = decision.change[0] if decision.change else Side.VERIFIER
        name = self._deployments[side]
        deployment = {"apiVersion": "apps/v1", "kind": "Deployment", "name": name, "namespace": self._kube.namespace}
        return {
            "metadata": {"generateName": f"{name}-"},
            "involvedObject": deployment | {"uid": self._scales.get(side, {}).get("metadata", {}).get("uid", "")},
            "type": "Normal" if decision.reason in _NORMAL else "Warning",
            "reason": decision.reason.title().replace("_", ""),
            "message": str(decision),
            "source": {"component": "paceline-autoscaler"},
            **dict.fromkeys(("firstTimestamp", "lastTimestamp"), datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")),
        }
