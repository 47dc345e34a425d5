"""Heartbeats show that a verifier is alive and which rounds it has, even if only one end has been upgraded."""

from collections.abc import AsyncIterator
from typing import Any

import pytest
from paceline.common.types import wire
from paceline.v1 import verifier_pb2 as pb

from tests.support.waiting import bounded
from tests.unit.router.router_kit import ask, cluster, collect
from tests.unit.router.router_workers import ScriptedVerifier
from tests.unit.verifier.verifier_service_kit import batch, served


@pytest.mark.parametrize("identified", [False, True])
async def test_an_unused_stream_gets_heartbeats(identified: bool) -> None:
    async with served() as verifier:
        stream = verifier.rounds()
        if identified:
            await stream.write(batch())
        message = await bounded(stream.read())
        assert message.HasField("heartbeat")
        assert not message.heartbeat.session_ids


async def test_a_heartbeat_counts_the_tasks_received() -> None:
    async with served() as verifier:
        stream = verifier.rounds()
        await stream.write(pb.VerifyBatch(router_id="r", tasks=[pb.VerifyTask()] * 3))
        while not (await bounded(stream.read())).results:
            pass
        assert (await bounded(stream.read())).heartbeat.num_received_tasks == 3


class BackloggedVerifier(ScriptedVerifier):
    """Precedes its first verdict with heartbeats that omit the round."""

    def __init__(self, num_received_tasks: int) -> None:
        super().__init__()
        self._backlog = [pb.Heartbeat(num_received_tasks=num_received_tasks)] * 3

    async def Rounds(self, requests: Any, context: Any) -> AsyncIterator[Any]:  # noqa: N802
        async for message in requests:
            for task in message.tasks:
                while self._backlog:
                    yield pb.VerifyBatchResult(heartbeat=self._backlog.pop())
                yield pb.VerifyBatchResult(results=[wire.to_verify_result(self.verify(wire.from_verify_task(task)))])


@pytest.mark.parametrize(("num_received_tasks", "is_lost"), [(0, False), (1, True)])
async def test_a_round_is_not_lost_if_heartbeats_predate_it(num_received_tasks: int, is_lost: bool) -> None:
    async with cluster([BackloggedVerifier(num_received_tasks)]) as router:
        await collect(router, ask(2))
        assert bool(router.snapshot().rounds.verifier_resyncs) == is_lost
