"""A worker whose engine is stalled falls silent, so that routers move its sessions, and then fails."""

import asyncio

from paceline.verifier import streams

from tests.support.waiting import bounded, until
from tests.unit.draft import draft_kit, draft_service_kit
from tests.unit.verifier.test_delegating_verifier import make_verifier
from tests.unit.verifier.verifier_kit import opening, task
from tests.unit.verifier.verifier_service_kit import GatedEngine, batch, served

FROZEN = "is frozen or deadlocked"


async def test_a_stuck_native_engine_fails_the_service_long_before_the_step_timeout(caplog):
    engine, source = GatedEngine(), opening()
    async with served(engine, stall_timeout_s=0.02) as target:
        await target.open(source)
        await target.rounds().write(batch(task(source)))
        await bounded(target.service.failed.wait())
        engine.gate.set()
    assert f"the engine {FROZEN}" in caplog.text


async def test_a_stuck_drafter_fails_its_worker(caplog):
    stuck = draft_service_kit.GatedDrafter("stuck")
    async with draft_service_kit.served(stuck, stall_timeout_s=0.02) as cluster:
        await cluster.open(draft_kit.opening(tokens=draft_service_kit.PROMPT))
        await cluster.rounds().write(draft_service_kit.batch(draft_kit.task(draft_service_kit.PROMPT)))
        await bounded(cluster.service.failed.wait())
        stuck.gate.set()
    assert f"drafter stuck {FROZEN}" in caplog.text


async def test_heartbeats_pause_while_the_engine_is_stalled():
    checks = []

    def is_stalled():
        checks.append(len(beats))
        return len(checks) == 1

    class Counted(streams.Heartbeats):
        def beat(self):
            beats.append(len(checks))

    beats = []
    sending = asyncio.create_task(Counted(streams.VerdictStreams(), make_verifier()[0], is_stalled).run())
    await until(lambda: beats)
    sending.cancel()
    assert beats[0] == 2
