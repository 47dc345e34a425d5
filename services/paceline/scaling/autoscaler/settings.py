"""The autoscaler's configuration."""

from __future__ import annotations

from typing import Literal

from pydantic import Field

from paceline.config.base import StrictConfig
from paceline.config.common import Telemetry
from paceline.scaling.planning.settings import Goals, Profile


class ScaledPool(StrictConfig):
    """Where a pool is."""

    deployment: str = ""
    """Its name, in the autoscaler's namespace; for drafts, empty if there are none."""
    metrics: str = ""
    """URL of its workers' metrics, by a name that has the address of each ready one: a headless Service's."""


class AutoscalerConfig(StrictConfig):
    """The autoscaler of one pool of verifiers and one of draft workers."""

    verifiers: ScaledPool = ScaledPool()
    drafts: ScaledPool = ScaledPool()
    router_metrics: str = ""
    """URL of the routers' metrics, likewise."""
    router_ca_file: str = ""
    """With https: their certificate, or its authority's."""
    router_name: str = ""
    """With https: a name in their certificate; by default that of the URL."""
    model: str = ""
    """Whose requests count, where routers serve several."""
    metrics_token_file: str = ""
    """File with the token that opens their metrics, and the autoscaler's own."""
    mode: Literal["scale", "export"] = "scale"
    """`export` is a dry run: it tells what it would do, in its log and as a metric that KEDA or an HPA can follow."""
    lease: str = "paceline-autoscaler"
    """Name of the Lease by which several agree on one that acts."""
    host: str = "127.0.0.1"
    """Address of GET /metrics and /healthz."""
    port: int = Field(9001, ge=0, le=65535)
    """Their port."""
    profile: Profile = Profile()
    goals: Goals = Goals()
    telemetry: Telemetry = Telemetry()
