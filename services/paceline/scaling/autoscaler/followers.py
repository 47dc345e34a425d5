"""Objects by which KEDA or an HPA follows an autoscaler in mode ``export``. It has settled already: they needn't."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from paceline.scaling.autoscaler.settings import AutoscalerConfig
from paceline.telemetry.metrics import DESIRED_REPLICAS

_AT_ONCE = {"behavior": {"scaleDown": {"stabilizationWindowSeconds": 0}}}


def followers(config: AutoscalerConfig, prometheus_url: str) -> Iterator[dict[str, Any]]:
    """For each pool a ScaledObject that asks this Prometheus; without one, an HPA on an external metric."""
    for pool, limits in ((config.verifiers, config.goals.verifiers), (config.drafts, config.goals.drafts)):
        if name := pool.deployment:
            made = (
                _keda(name, limits.min, limits.max, prometheus_url)
                if prometheus_url
                else _hpa(name, limits.min, limits.max)
            )
            made["spec"]["scaleTargetRef"] = {"apiVersion": "apps/v1", "kind": "Deployment", "name": name}
            yield made | {"metadata": {"name": name}}


def _keda(name: str, least: int, most: int, url: str) -> dict[str, Any]:
    query = f'max({DESIRED_REPLICAS.name}{{deployment="{name}"}})'
    asked = {"serverAddress": url, "query": query, "threshold": "1", "ignoreNullValues": "false"}
    spec = {
        "minReplicaCount": least,
        "maxReplicaCount": most,
        "triggers": [{"type": "prometheus", "metadata": asked}],
        "advanced": {"horizontalPodAutoscalerConfig": _AT_ONCE},
    }
    return {"apiVersion": "keda.sh/v1alpha1", "kind": "ScaledObject", "spec": spec}


def _hpa(name: str, least: int, most: int) -> dict[str, Any]:
    external = {
        "metric": {"name": DESIRED_REPLICAS.name, "selector": {"matchLabels": {"deployment": name}}},
        "target": {"type": "AverageValue", "averageValue": "1"},
    }
    spec = {"minReplicas": max(1, least), "maxReplicas": most, "metrics": [{"type": "External", "external": external}]}
    return {"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "spec": spec | _AT_ONCE}
