"""Worker pools that are Kubernetes Deployments.

A size is written with the resource version at which it was read, so no concurrent change is overwritten.
"""

import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime
from http import HTTPStatus

from paceline.autoscaler.kubernetes.leader import read_saved_state
from paceline.autoscaler.kubernetes.pools import PoolError
from paceline.autoscaler.kubernetes.settings import AutoscalerConfig
from paceline.autoscaler.planning.decision import Decision, Reason
from paceline.autoscaler.planning.state import PlannerState
from paceline.common.runtime.rate_limited_log import RateLimitedLogger
from paceline.common.types.workers import Side
from paceline.discovery.kube import Kube, KubeError, Object

log = logging.getLogger(__name__)

# Kubernetes events for any other reason are warnings.
_NORMAL = {
    Reason.STEADY,
    Reason.LOAD,
    Reason.PROBE,
    Reason.COOLDOWN,
    Reason.SETTLING,
    Reason.IN_FLIGHT,
    Reason.RESERVE,
    Reason.DRY_RUN,
}


class Deployments:
    """Implements ``Pools``."""

    def __init__(self, config: AutoscalerConfig, kube: Kube) -> None:
        self._kube = kube
        self._lease = config.lease
        self._names = config.deployments
        self._scales: dict[Side, Object] = {}  # scale subresources, as last read
        self._warn = RateLimitedLogger(log)

    @property
    def lease_owner(self) -> Object | None:
        """The verifiers' Deployment, once it has been read."""
        reference = self._reference(Side.VERIFIER)
        return reference if reference["uid"] else None

    async def saved_state(self) -> PlannerState | None:
        with _as_pool_error():
            saved = await read_saved_state(self._kube, self._lease)
        try:
            return PlannerState.model_validate_json(saved) if saved else None
        except ValueError:
            log.warning("the state in the Lease %s is damaged or from a newer release; ignoring it", self._lease)
            return None

    async def sizes(self) -> Mapping[Side, int]:
        with _as_pool_error():
            for side, name in self._names.items():
                self._scales[side] = await self._kube.call("GET", f"deployments/{name}/scale")
        # The API omits a 0.
        return {side: int(scale.get("spec", {}).get("replicas", 0)) for side, scale in self._scales.items()}

    async def resize(self, side: Side, size: int) -> None:
        scale = self._scales[side] | {"spec": {"replicas": size}}
        with _as_pool_error():
            await self._kube.call("PUT", f"deployments/{self._names[side]}/scale", scale)

    async def announce(self, decision: Decision) -> None:
        try:
            await self._kube.call("POST", "events", self._event(decision))
        except KubeError as error:
            self._warn("failed to create a Kubernetes event: %s", error)

    def _reference(self, side: Side) -> Object:
        uid = self._scales.get(side, {}).get("metadata", {}).get("uid", "")
        return {"apiVersion": "apps/v1", "kind": "Deployment", "name": self._names[side], "uid": uid}

    def _event(self, decision: Decision) -> Object:
        side = decision.change[0] if decision.change else Side.VERIFIER
        name = self._names[side]
        return {
            "metadata": {"generateName": f"{name}-"},
            "involvedObject": self._reference(side) | {"namespace": self._kube.namespace},
            "type": "Normal" if decision.reason in _NORMAL else "Warning",
            "reason": decision.reason.title().replace("_", ""),
            "message": str(decision),
            "source": {"component": "paceline-autoscaler"},
            **dict.fromkeys(("firstTimestamp", "lastTimestamp"), datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")),
        }


@contextmanager
def _as_pool_error() -> Iterator[None]:
    try:
        yield
    except KubeError as error:
        reason = Reason.CONFLICT if error.status == HTTPStatus.CONFLICT else Reason.API_ERROR
        raise PoolError(reason, str(error)) from error
