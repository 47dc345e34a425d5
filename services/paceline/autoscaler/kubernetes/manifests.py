"""KEDA and HPA manifests that apply the sizes published by an autoscaler in ``export`` mode."""

import json
from collections.abc import Iterator
from typing import Any

from paceline.autoscaler.kubernetes.settings import AutoscalerConfig
from paceline.autoscaler.planning.settings import PoolLimits
from paceline.telemetry.metrics import DESIRED_REPLICAS

# The autoscaler has already applied its own stabilisation window.
_NO_STABILISATION = {"behavior": {"scaleDown": {"stabilizationWindowSeconds": 0}}}


def scaler_manifests(config: AutoscalerConfig, prometheus_url: str, namespace: str = "") -> Iterator[dict[str, Any]]:
    """Yield a ScaledObject per pool or, if ``prometheus_url`` is empty, an HPA on an external metric."""
    for pool, limits in ((config.verifiers, config.goals.verifiers), (config.drafts, config.goals.drafts)):
        if name := pool.deployment:
            manifest = _keda(name, limits, prometheus_url, namespace) if prometheus_url else _hpa(name, limits)
            manifest["spec"]["scaleTargetRef"] = {"apiVersion": "apps/v1", "kind": "Deployment", "name": name}
            yield manifest | {"metadata": {"name": name} | ({"namespace": namespace} if namespace else {})}


def _keda(name: str, limits: PoolLimits, url: str, namespace: str) -> dict[str, Any]:
    labels = {"deployment": name, "namespace": namespace}
    selector = ",".join(f"{label}={json.dumps(value)}" for label, value in labels.items() if value)
    query = f"max({DESIRED_REPLICAS.name}{{{selector}}})"
    trigger = {"serverAddress": url, "query": query, "threshold": "1", "ignoreNullValues": "false"}
    spec = {
        "minReplicaCount": limits.min,
        "maxReplicaCount": limits.max,
        "triggers": [{"type": "prometheus", "metadata": trigger}],
        "advanced": {"horizontalPodAutoscalerConfig": _NO_STABILISATION},
    }
    return {"apiVersion": "keda.sh/v1alpha1", "kind": "ScaledObject", "spec": spec}


def _hpa(name: str, limits: PoolLimits) -> dict[str, Any]:
    external = {
        "metric": {"name": DESIRED_REPLICAS.name, "selector": {"matchLabels": {"deployment": name}}},
        "target": {"type": "AverageValue", "averageValue": "1"},
    }
    metrics = [{"type": "External", "external": external}]
    spec = {"minReplicas": max(1, limits.min), "maxReplicas": limits.max, "metrics": metrics, **_NO_STABILISATION}
    return {"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "spec": spec}
