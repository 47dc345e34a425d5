"""A running cluster as strangers see it, and whether all of it still stands."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import psutil
from paceline.local.cluster import LocalCluster
from paceline.runtime.trust import Trust
from paceline.v1 import common_pb2 as common
from paceline.v1.draft_pb2_grpc import DraftServiceStub
from paceline.v1.verifier_pb2_grpc import VerifierServiceStub

from tests.acceptance.hostile.sending import Fleet
from tests.acceptance.hostile.sent import Door, Facts

_ERROR = re.compile(r"^(?:\w+\.)*\w*(?:Error|Exception|Interrupt)\b.*|.*\ba bug: .*")
_TIMEOUT_S = 30.0


def fleet_of(cluster: LocalCluster) -> Fleet:
    """Where a cluster listens."""
    return Fleet(
        {
            Door.HTTP: (cluster.http_url.removeprefix("http://"),),
            Door.GRPC: (cluster.grpc_address,),
            Door.VERIFIER: cluster.verifiers,
            Door.DRAFT: cluster.drafts,
        },
        Trust.load(cluster.cluster_token_file),
    )


async def facts_of(fleet: Fleet) -> Facts:
    """What the workers say of themselves; of several, the first."""
    async with (
        fleet.trust.channel(fleet.addresses[Door.VERIFIER][0]) as to_target,
        fleet.trust.channel(fleet.addresses[Door.DRAFT][0]) as to_draft,
    ):
        target = await VerifierServiceStub(to_target).Describe(common.DescribeRequest(), timeout=_TIMEOUT_S)  # type: ignore[no-untyped-call]
        draft = await DraftServiceStub(to_draft).Describe(common.DescribeRequest(), timeout=_TIMEOUT_S)  # type: ignore[no-untyped-call]
    reading = [each for each in draft.drafters if each.needs_features]
    return Facts(
        {Door.VERIFIER: target.incarnation, Door.DRAFT: draft.incarnation},
        tuple(each.name for each in draft.drafters),
        reading[0].projector if reading else "",
        reading[0].feature_width if reading else 1,
    )


@dataclass(frozen=True, slots=True)
class Standing:
    """The processes of a cluster and the lengths of its logs at some moment."""

    folder: Path
    processes: dict[str, int]
    logs: dict[Path, int]

    @classmethod
    def of(cls, folder: Path, processes: dict[str, int]) -> Standing:
        """As it is now."""
        return cls(folder, processes, {path: path.stat().st_size for path in folder.glob("*.log")})

    def dead(self) -> list[str]:
        """Processes that have ended since."""
        return [name for name, pid in self.processes.items() if not _runs(pid)]

    def errors(self) -> Counter[str]:
        """Errors that were logged with a traceback since, as bugs are; how often each."""
        return Counter(re.sub(r"[0-9a-f]{6,}|\d+", "…", line)[:300] for line in self._lines() if _ERROR.fullmatch(line))

    def _lines(self) -> Iterator[str]:
        for path in sorted(self.folder.glob("*.log")):
            with path.open("rb") as file:
                file.seek(self.logs.get(path, 0))
                yield from file.read().decode(errors="replace").splitlines()


def processes_of(cluster: LocalCluster) -> dict[str, int]:
    """Process ids by name, routers' replicas among them."""
    out = {name: info.pid for name, info in cluster.processes.items() if info.pid is not None}
    replicas = (pid for info in cluster.processes.values() for pid in info.replicas)
    return out | {f"replica-{index}": pid for index, pid in enumerate(replicas)}


def _runs(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
