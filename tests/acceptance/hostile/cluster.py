"""Finds a local cluster's endpoints, and watches its processes and logs for crashes and internal errors."""

import re
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path

from paceline.common.runtime.rpc.trust import Trust
from paceline.local.cluster import LocalCluster
from paceline.v1 import common_pb2 as common
from paceline.v1.draft_pb2_grpc import DraftServiceStub
from paceline.v1.verifier_pb2_grpc import VerifierServiceStub

from tests.acceptance.hostile.payloads import Endpoint, WorkerInfo
from tests.acceptance.hostile.sender import ClusterEndpoints
from tests.support.waiting import running

_TRACEBACK_HEADER = "Traceback (most recent call last):"
_EXCEPTION_LINE = re.compile(r"(?:\w+\.)*\w*(?:Error|Exception|Interrupt)\b")
_INTERNAL_ERROR_MESSAGE = re.compile(r"\binternal error\b")
_DESCRIBE_TIMEOUT_S = 30.0
_MAX_LINE_CHARS = 300


def endpoints_of(cluster: LocalCluster) -> ClusterEndpoints:
    return ClusterEndpoints(
        {
            Endpoint.HTTP: (cluster.http_url.removeprefix("http://"),),
            Endpoint.GRPC: (cluster.grpc_address,),
            Endpoint.VERIFIER: cluster.verifiers,
            Endpoint.DRAFT: cluster.drafts,
        },
        Trust.load(cluster.cluster_token_file),
    )


async def describe_workers(endpoints: ClusterEndpoints) -> WorkerInfo:
    """Query the first verifier and the first draft worker."""
    async with (
        endpoints.trust.channel(endpoints.addresses[Endpoint.VERIFIER][0]) as verifier_channel,
        endpoints.trust.channel(endpoints.addresses[Endpoint.DRAFT][0]) as draft_channel,
    ):
        verifier = await VerifierServiceStub(verifier_channel).Describe(
            common.DescribeRequest(), timeout=_DESCRIBE_TIMEOUT_S
        )
        draft = await DraftServiceStub(draft_channel).Describe(common.DescribeRequest(), timeout=_DESCRIBE_TIMEOUT_S)
    with_features = [drafter for drafter in draft.drafters if drafter.needs_features]
    return WorkerInfo(
        incarnations={Endpoint.VERIFIER: verifier.incarnation, Endpoint.DRAFT: draft.incarnation},
        drafters=tuple(drafter.name for drafter in draft.drafters),
        projector=with_features[0].projector if with_features else "",
        feature_width=with_features[0].feature_width if with_features else 1,
    )


def pids_by_name(cluster: LocalCluster) -> dict[str, int]:
    """Return the cluster's process ids, including those of the router's replicas."""
    pids = {name: info.pid for name, info in cluster.processes.items() if info.pid is not None}
    replicas = (pid for info in cluster.processes.values() for pid in info.replicas)
    return pids | {f"replica-{index}": pid for index, pid in enumerate(replicas)}


class HealthMonitor:
    """Reports the processes that have exited and the errors that were logged since its creation."""

    def __init__(self, log_dir: Path, pids: dict[str, int]) -> None:
        self._log_dir = log_dir
        self._pids = pids
        self._log_offsets = {path: path.stat().st_size for path in log_dir.glob("*.log")}
        if not self._log_offsets:
            raise FileNotFoundError(f"{log_dir}: expected the cluster's logs, found none")

    def dead_processes(self) -> list[str]:
        return [name for name, pid in self._pids.items() if not running(pid)]

    def logged_errors(self) -> Counter[str]:
        """Count the log lines that report an internal error, with numbers and ids masked."""
        lines = _error_lines(self._new_lines())
        return Counter(re.sub(r"[0-9a-f]{6,}|\d+", "…", line)[:_MAX_LINE_CHARS] for line in lines)

    def _new_lines(self) -> Iterator[str]:
        for path in sorted(self._log_dir.glob("*.log")):
            with path.open("rb") as file:
                file.seek(self._log_offsets.get(path, 0))
                yield from file.read().decode(errors="replace").splitlines()


def _error_lines(lines: Iterable[str]) -> Iterator[str]:
    """Yield the messages that report an internal error, and the exception that ends each traceback.

    Tracebacks are recognised by their structure, so a reworded message or an unusual exception class cannot hide one.
    """
    in_traceback = False
    for line in lines:
        if line == _TRACEBACK_HEADER:
            in_traceback = True
        elif not line.startswith(" "):  # frames and their source lines are indented
            if in_traceback or _EXCEPTION_LINE.match(line) or _INTERNAL_ERROR_MESSAGE.search(line):
                yield line
            in_traceback = False
