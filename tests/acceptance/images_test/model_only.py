"""Installs the chart with nothing but the image repository and a model."""

from bench.lib.progress import log_elapsed
from tests.acceptance.images_test import checks
from tests.acceptance.images_test.build import SERVICES
from tests.acceptance.images_test.cluster import Cluster

LABEL = "only a model"


def check_model_only(cluster: Cluster, repository: str) -> checks.Bars:
    log_elapsed(f"installing the chart with {LABEL}")
    values = f"--set image.repository={repository} --set pool.model={checks.REAL_MODEL}"
    print(f"\n{LABEL}: helm install {values}")
    notes = cluster.shell(f"helm install paceline deploy/helm/paceline {values} --wait --timeout 15m")
    bars = checks.check_automatic_draft(f"{cluster.pod('router').address}:9000", cluster.api_key(notes))
    for service in SERVICES:
        bars |= checks.check_memory(service, cluster.pod(service))
    return checks.labelled(LABEL, bars | checks.check_stop(cluster))
