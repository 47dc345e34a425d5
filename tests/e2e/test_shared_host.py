"""Other processes on the machine can neither call the workers nor, by killing Ray, break a request."""

from pathlib import Path
from typing import Any

import grpc
import psutil
import pytest
from paceline.common.runtime.rpc.trust import OPEN
from paceline.common.types import wire
from paceline.v1 import common_pb2 as common
from paceline.v1.draft_pb2_grpc import DraftServiceStub
from paceline.v1.verifier_pb2_grpc import VerifierServiceStub
from paceline_client import AsyncClient, Speculation

from tests.e2e.hosting import HostedCluster, logs_on_failure
from tests.support.waiting import PATIENCE_S
from tests.unit.verifier.verifier_kit import opening

pytestmark = pytest.mark.e2e

PROMPT = "Who rides in front?"
TOKENS = 200
TOKENS_BEFORE_KILL = 20


async def test_workers_reject_callers_without_the_cluster_token_and_it_does_not_leak(
    fake_cluster: HostedCluster,
) -> None:
    cluster = fake_cluster.cluster
    stubs: list[tuple[str, Any]] = [(address, VerifierServiceStub) for address in cluster.verifiers]
    stubs += [(address, DraftServiceStub) for address in cluster.drafts]
    assert len(stubs) == 2
    for address, stub in stubs:
        async with OPEN.channel(address) as channel:
            for call, request in (("Open", wire.to_open(opening())), ("Describe", common.DescribeRequest())):
                with pytest.raises(grpc.aio.AioRpcError) as caught:
                    await getattr(stub(channel), call)(request, timeout=PATIENCE_S)
                assert caught.value.code() is grpc.StatusCode.UNAUTHENTICATED
    assert not leaks_of(Path(cluster.cluster_token_file))


def leaks_of(file: Path) -> list[str]:
    """Return the command lines and sibling files that contain this file's secret."""
    secret = file.read_text()
    lines = [" ".join(process.info["cmdline"] or ()) for process in psutil.process_iter(["cmdline"])]
    return [text for text in (*lines, *(path.read_text() for path in file.parent.glob("*.*"))) if secret in text]


async def test_a_request_survives_a_ray_crash(fake_cluster: HostedCluster) -> None:
    async with logs_on_failure(fake_cluster.log_tails), AsyncClient(fake_cluster.address) as client:
        expected = await client.generate(PROMPT, max_tokens=TOKENS, seed=3)
        before = fake_cluster.cluster.processes
        # Drafts from the first response could finish the second before the crash is noticed.
        async with client.stream(PROMPT, max_tokens=TOKENS, seed=3, speculation=Speculation("off")) as stream:
            count = 0
            while count < TOKENS_BEFORE_KILL:
                count += len((await anext(stream)).tokens)
            kill_raylet(fake_cluster)
            response = await stream.result()
        assert (response.token_ids, response.text) == (expected.token_ids, expected.text)
        assert response.resumes >= 1
    changed = {name for name, info in fake_cluster.cluster.processes.items() if info.pid != before[name].pid}
    assert changed == {"router"}


def kill_raylet(hosted: HostedCluster) -> None:
    """Send SIGKILL to the raylet, on which all Ray processes depend."""
    children = psutil.Process(hosted.cluster.processes["router"].pid).children()
    [raylet] = [child for child in children if child.name() == "raylet"]
    raylet.kill()
