"""The faults of the chaos run, on a cluster that has latency targets and more load than fits."""

import asyncio
import json
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from paceline.local.child import ProcessSpec
from paceline.local.cluster import LocalCluster
from paceline.local.spec import ClusterSpec

from bench.lib import stats
from tests.acceptance.chaos.faults import Fault
from tests.acceptance.chaos.workload import FaultSpan, record_fault_span
from tests.acceptance.overload import service as overload
from tests.acceptance.overload.calls import connected_caller
from tests.acceptance.overload.crowd import Crowd, check_calls
from tests.acceptance.overload.drill import check_full_service
from tests.acceptance.overload.leftovers import check_idle, check_reservations
from tests.acceptance.overload.service import Service
from tests.acceptance.soak.findings import bugs_in, check_none
from tests.e2e.hosting import HostedCluster
from tests.support.http_clients import plain_http_client
from tests.support.waiting import until

SESSION_TTL_S = 30  # only this releases a session whose router was killed just after opening it
RECONNECT_S = 2.0  # after a recovery, for the backoff of the clients' gRPC channel


class _TwoModels(LocalCluster):
    """Its last verifier serves the fallback."""

    def _worker_spec(self, name: str) -> ProcessSpec:
        if not name.startswith("verifier-"):
            return super()._worker_spec(name)
        is_last = name == f"verifier-{self.spec.verifiers - 1}"
        return self._process_spec(name, {"engine": {"model_id": overload.FALLBACK if is_last else overload.PRIMARY}})


class OverloadedCluster(HostedCluster):
    def __init__(self, spec: ClusterSpec, keys_file: Path) -> None:
        super().__init__(spec)
        self.cluster = _TwoModels(spec)
        self._keys_file = keys_file

    @property
    def service(self) -> Service:
        return Service(self.address, self.http, self._keys_file, self.replicas, self.cluster.spec.verifiers - 1)

    async def status(self) -> dict[str, Any]:
        async with plain_http_client(self.http) as client:
            client.headers.update(overload.bearer(overload.ADMIN_KEY))
            return await overload.status_of(client)


@contextmanager
def overloaded_cluster(plain: ClusterSpec) -> Iterator[OverloadedCluster]:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        overload.write_private(folder / "keys.yaml", overload.keys())
        (folder / "routes.yaml").write_text(json.dumps(overload.ROUTES))
        router = overload.TARGETS | {
            "api_keys_file": folder / "keys.yaml",
            "budget_state_folder": folder / "budgets",
            "routes_file": folder / "routes.yaml",
            "routes_state_folder": folder / "routes",
        }
        spec = replace(plain, model=overload.MODEL, verifiers=plain.verifiers + 1).with_settings(
            *(f"router.{key}={value}" for key, value in router.items()),
            f"verifier.max_sessions={overload.VERIFIER_SESSIONS}",
            *(f"{worker}.admin_port=0" for worker in ("verifier", "draft")),
            *(f"{worker}.session_ttl_s={SESSION_TTL_S}" for worker in ("verifier", "draft")),
        )
        hosted = OverloadedCluster(spec, folder / "keys.yaml")
        try:
            hosted.start()
            yield hosted
        finally:
            hosted.stop()


async def measure(hosted: OverloadedCluster, faults: Sequence[Fault], interval_s: float, seed: int) -> bool:
    """Return whether the bars are met. A fault that cannot be injected, or has no recovery, raises an error."""
    service = hosted.service
    await hosted.until_healthy()
    async with connected_caller(service) as caller:
        await caller.record_baseline()
        crowd = Crowd(caller, seed)
        async with asyncio.TaskGroup() as tasks:
            injecting = tasks.create_task(_inject_faults(hosted, faults, interval_s))
            await crowd.run_until(injecting.done)
        spans = injecting.result()
        met = check_calls(crowd.calls, [replace(span, ended_at=span.ended_at + RECONNECT_S) for span in spans])
        met &= stats.bars({f"all {len(faults)} faults met queued requests: {len(spans)}": len(spans) == len(faults)})
        workers = [f"http://{info.admin}" for info in hosted.cluster.processes.values() if info.service != "router"]
        if not await check_idle(service, workers):
            return False  # the drill needs an idle service
        met &= await check_full_service(service, caller)
    met &= await check_idle(service, workers)
    met &= await check_reservations(service)
    return check_none("internal error in the logs", bugs_in(hosted.cluster.log_dir.glob("*.log"))) and met


async def _inject_faults(hosted: OverloadedCluster, faults: Sequence[Fault], interval_s: float) -> list[FaultSpan]:
    spans: list[FaultSpan] = []
    for number, fault in enumerate(faults, 1):
        await asyncio.sleep(interval_s)
        await until(hosted.service.num_waiting, "a queued request", hosted.log_tails)
        print(f"fault {number} of {len(faults)} under overload: {fault.name}", file=sys.stderr, flush=True)
        with record_fault_span(fault.name, spans):
            await fault.inject(hosted)
    return spans
