"""Every released Prometheus metric appears in the text that the services render."""

import json
from pathlib import Path
from unittest.mock import Mock

from opentelemetry.trace import NoOpTracer
from paceline.autoscaler.kubernetes.service import Autoscaler
from paceline.autoscaler.kubernetes.settings import AutoscalerConfig
from paceline.draft.metrics import DraftMetrics
from paceline.draft.worker import DraftWorker
from paceline.drafters.lookups.drafter import NgramDrafter
from paceline.router.metrics import RouterMetrics
from paceline.telemetry.registry import MetricRegistry
from paceline.verifier.metrics import VerifierMetrics

from tests.unit.router.test_router_metrics import recorded_metrics
from tests.unit.verifier.verifier_kit import make_verifier

SURFACE = json.loads((Path(__file__).parent / "surface/c02a330.json").read_text())
RELEASED = {name for name in SURFACE["telemetry_names"] if name.startswith(("paceline_", "vllm:"))}


def worker_and_autoscaler_text() -> str:
    verifier, _ = make_verifier()
    draft_worker = DraftWorker([NgramDrafter()], "ngram", incarnation="draft-1")
    autoscaler = Autoscaler(AutoscalerConfig(), Mock(), Mock(), is_leader=bool, clock=float, tracer=NoOpTracer())
    return VerifierMetrics(verifier, None).text() + DraftMetrics(draft_worker).text() + autoscaler.render_metrics()


def test_released_metrics_are_exposed_from_start_up() -> None:
    text = RouterMetrics(MetricRegistry(), "within").pages()["/metrics"]() + worker_and_autoscaler_text()
    exposed = {line.split()[2] for line in text.splitlines() if line.startswith("# TYPE ")}
    assert RELEASED
    assert not RELEASED - exposed


def test_samples_keep_their_released_names() -> None:
    """prometheus-client can add suffixes to a name, and extra series such as ``_created``."""
    text = "".join(render() for render in recorded_metrics().pages().values()) + worker_and_autoscaler_text()
    family, suffixes = "", [""]
    for line in text.splitlines():
        if line.startswith("# TYPE "):
            _, _, family, kind = line.split()
            suffixes = ["_bucket", "_sum", "_count"] if kind == "histogram" else [""]
            assert not family.endswith("_created")
        elif not line.startswith("#"):
            assert line.split()[0].partition("{")[0] in [family + suffix for suffix in suffixes]
