"""Who else is on the machine: strangers at the workers' ports, and a Ray that is killed under the router."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import grpc
import psutil
import pytest
from paceline.runtime.trust import OPEN
from paceline.types import wire
from paceline.v1 import common_pb2 as common
from paceline.v1.draft_pb2_grpc import DraftServiceStub
from paceline.v1.verifier_pb2_grpc import VerifierServiceStub
from paceline_client import AsyncClient

from tests.e2e.hosting import Hosted, on_failure
from tests.unit.verifier.verifier_kit import opening
from tests.waiting import PATIENCE_S

pytestmark = pytest.mark.e2e

PROMPT = "Who rides in front?"
TOKENS = 200
BEFORE = 20


async def test_strangers_open_no_session_and_see_no_token(fake_cluster: Hosted) -> None:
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
    assert not places_of(Path(cluster.cluster_token_file))


def places_of(file: Path) -> list[str]:
    """Where else the content of a file is to be read: command lines, and files beside it."""
    secret = file.read_text()
    lines = [" ".join(process.info["cmdline"] or ()) for process in psutil.process_iter(["cmdline"])]
    return [text for text in (*lines, *(path.read_text() for path in file.parent.glob("*.*"))) if secret in text]


async def test_an_answer_survives_the_end_of_ray(fake_cluster: Hosted) -> None:
    async with on_failure(fake_cluster.tails), AsyncClient(fake_cluster.address) as client:
        usual = await client.generate(PROMPT, max_tokens=TOKENS, seed=3)
        before = fake_cluster.cluster.processes
        async with client.stream(PROMPT, max_tokens=TOKENS, seed=3) as stream:
            count = 0
            while count < BEFORE:
                count += len((await anext(stream)).tokens)
            kill_raylet(fake_cluster)
            answer = await stream.result()
        assert (answer.token_ids, answer.text) == (usual.token_ids, usual.text)
        assert answer.resumes >= 1
    changed = {name for name, info in fake_cluster.cluster.processes.items() if info.pid != before[name].pid}
    assert changed == {"router"}


def kill_raylet(hosted: Hosted) -> None:
    """SIGKILL the process that all of Ray's hang on."""
    children = psutil.Process(hosted.cluster.processes["router"].pid).children()
    [raylet] = [child for child in children if child.name() == "raylet"]
    raylet.kill()
