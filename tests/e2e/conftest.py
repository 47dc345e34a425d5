"""Clusters that the end-to-end tests share, and a fixture that reports measurements without ``-s``."""

import json
import subprocess
from collections.abc import Callable, Iterator

import pytest
import pytest_asyncio
from paceline.local.cluster import ClusterSpec

from bench.lib.otlp_collector import ThreadedCollector
from tests.e2e.browser import chromium
from tests.e2e.hosting import KILLABLE, PATIENT, HostedCluster, hosted_cluster
from tests.e2e.programs import PACELINE
from tests.support.waiting import PATIENCE_S

FAKE = "fake:step_ms=5,eos=0"
MAX_SESSIONS = 4
MAX_WAITING = 1
FALLING_BACK = "assistant"  # a route of ``lockstep_cluster`` whose first model has no verifier
_ADMIN_PORTS = ("verifier.admin_port=0", "draft.admin_port=0")


@pytest.fixture(scope="session")
def demo_model() -> str:
    """Fetch the demo model and return its name."""
    result = subprocess.run(
        [PACELINE, "models", "fetch", "demo"], check=False, capture_output=True, text=True, timeout=PATIENCE_S
    )
    assert result.returncode == 0, result.stderr
    return "demo"


@pytest.fixture(scope="package")
def demo_cluster(demo_model: str) -> Iterator[HostedCluster]:
    """Two processes of each service, with the demo model. A test that kills one must wait for its restart."""
    spec = ClusterSpec(
        drafts=2, verifiers=2, routers=2, model=demo_model, threads=1, restart=KILLABLE, settings=PATIENT
    )
    with hosted_cluster(spec) as hosted:
        yield hosted


@pytest.fixture(scope="package")
def span_collector() -> Iterator[ThreadedCollector]:
    with ThreadedCollector() as collector:
        yield collector


@pytest.fixture(scope="package")
def fake_cluster(span_collector: ThreadedCollector) -> Iterator[HostedCluster]:
    """One process of each service, with a fake model (5 ms per step), few concurrency slots, and tracing."""
    otlp_settings = [
        f"{service}.telemetry.otlp_endpoint={span_collector.endpoint}" for service in ("router", "verifier", "draft")
    ]
    settings = (
        *otlp_settings,
        "router.telemetry.level=step",
        *PATIENT,
        *_ADMIN_PORTS,
        f"router.max_sessions={MAX_SESSIONS}",
        f"router.max_waiting={MAX_WAITING}",
    )
    with hosted_cluster(ClusterSpec(model=FAKE, draft_model="fake:quality=0.8,eos=0", settings=settings)) as hosted:
        yield hosted


@pytest.fixture(scope="package")
def lockstep_cluster(
    span_collector: ThreadedCollector, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[HostedCluster]:
    """A cluster without credit, whose rounds keep trying to wait for drafts, however slow the machine.

    Drafts that no round waits for do not count towards the calibration error.
    """
    model, folder = "fake:step_ms=20,eos=0", tmp_path_factory.mktemp("routes")
    routes = {"version": "v1", "routes": {FALLING_BACK: {"model": "absent", "fallbacks": [model]}}}
    (folder / "routes.yaml").write_text(json.dumps(routes))
    settings = (
        *PATIENT,
        *_ADMIN_PORTS,
        "router.credit=1",
        f"router.telemetry.otlp_endpoint={span_collector.endpoint}",
        f"router.routes_file={folder}/routes.yaml",
        f"router.routes_state_folder={folder}/state",
    )
    with hosted_cluster(ClusterSpec(model=model, draft_model="fake:quality=0.8,eos=0", settings=settings)) as hosted:
        yield hosted


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser():
    async with chromium() as started:
        yield started


@pytest.fixture
def report(request: pytest.FixtureRequest) -> Callable[[str], None]:
    """Return a function that adds a line to pytest's final summary, whichever process ran the test."""
    return lambda line: request.node.user_properties.append(("measured", line))
