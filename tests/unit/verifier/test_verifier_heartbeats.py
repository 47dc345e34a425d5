"""An unused verifier is known to be alive, even if only one end of the stream has been upgraded."""

from __future__ import annotations

import pytest

from tests.unit.router.router_kit import cluster
from tests.unit.router.router_workers import ScriptedVerifier
from tests.unit.verifier.verifier_service_kit import batch, served
from tests.waiting import bounded, until


@pytest.mark.parametrize("identified", [False, True])
async def test_an_unused_stream_gets_heartbeats(identified: bool) -> None:
    async with served() as verifier:
        stream = verifier.rounds()
        if identified:
            await stream.write(batch())
        message = await bounded(stream.read())
        assert message.HasField("heartbeat")
        assert not message.heartbeat.session_ids


async def test_a_router_identifies_itself_on_every_connection_without_traffic() -> None:
    verifier = ScriptedVerifier()
    async with cluster([verifier]) as router:
        await until(lambda: verifier.router_ids, "the first batch")
        await verifier.kill()
        await verifier.start(int(verifier.address.rpartition(":")[2]))
        await until(lambda: len(verifier.router_ids) == 2, "the first batch after reconnecting")
        assert all(router_id.startswith(router.router_id) for router_id in verifier.router_ids)
