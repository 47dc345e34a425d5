"""The autoscaler's configuration."""

from typing import Literal

from pydantic import Field

from paceline.autoscaler.planning.settings import Goals, Profile
from paceline.common.config.base import StrictConfig
from paceline.common.config.common import Telemetry
from paceline.common.types.workers import Side


class ScaledPool(StrictConfig):
    """The Kubernetes resources of one worker pool."""

    deployment: str = ""
    """Name of the Deployment, in the autoscaler's namespace. For `drafts`, leave it empty if the autoscaler should not
    resize that pool; it then plans with the draft workers that it finds through `metrics`."""
    metrics: str = ""
    """URL of the workers' metrics. Its host must resolve to every ready worker, as a headless Service does."""


class AutoscalerConfig(StrictConfig):
    """Configuration of the autoscaler for one verifier pool and one draft pool."""

    verifiers: ScaledPool = ScaledPool()
    drafts: ScaledPool = ScaledPool()
    router_metrics: str = ""
    """URL of the routers' metrics. Its host must resolve to every ready router."""
    router_ca_file: str = ""
    """For https: a PEM file with the routers' certificate or its CA."""
    router_name: str = ""
    """For https: the server name expected in the routers' certificate. Defaults to the URL's host."""
    model: str = ""
    """Count only requests for this model. Empty counts all models."""
    metrics_token_file: str = ""
    """File with the bearer token that is sent when scraping, and required for the autoscaler's own metrics."""
    mode: Literal["scale", "export"] = "scale"
    """`scale` resizes the Deployments. `export` only logs the desired sizes and exports them for KEDA or an HPA."""
    lease: str = "paceline-autoscaler"
    """Name of the Kubernetes Lease used for leader election. It also keeps the planner's state over restarts."""
    host: str = "127.0.0.1"
    """Listen address for /metrics, /status and /healthz."""
    port: int = Field(9001, ge=0, le=65535)
    """Port for /metrics, /status and /healthz."""
    profile: Profile = Profile()
    goals: Goals = Goals()
    telemetry: Telemetry = Telemetry()

    @property
    def deployments(self) -> dict[Side, str]:
        """The names of the pools to resize."""
        pools = {Side.VERIFIER: self.verifiers, Side.DRAFT: self.drafts}
        return {side: pool.deployment for side, pool in pools.items() if pool.deployment}
