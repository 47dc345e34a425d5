"""A router that is behind gets several steps in one message."""

from paceline.common.types import wire
from paceline.v1 import verifier_pb2 as pb
from paceline.verifier.streams import MAX_GATHERED_BYTES, VerdictStream

from tests.support.waiting import FOREVER_S, until
from tests.unit.router.router_kit import ask, cluster, collect
from tests.unit.router.router_workers import ScriptedVerifier, verify_tasks


def step(step_id, num_bytes=0):
    return pb.VerifyBatchResult(step={"step_id": step_id}, verdicts={"texts": ["x" * num_bytes]})


async def sent_steps(stream):
    stream.close()
    return [[part.step.step_id for part in (message, *message.later_steps)] async for message in stream]


async def test_no_step_is_overtaken_or_lost_and_a_message_stays_small():
    stream = VerdictStream()
    stream.step_interval_s = FOREVER_S
    for message in (step(1), step(2), step(3)):
        stream.send_step(message)
    stream.send(pb.VerifyBatchResult(leaving=True))
    for message in (step(4), step(5, MAX_GATHERED_BYTES), step(6)):
        stream.send_step(message)
    assert await sent_steps(stream) == [[1], [2, 3], [0], [4, 5], [6]]


async def test_without_an_interval_each_step_is_sent_alone():
    stream = VerdictStream()
    for step_id in (1, 2, 3):
        stream.send_step(step(step_id))
    assert await sent_steps(stream) == [[1], [2], [3]]


class GatheringVerifier(ScriptedVerifier):
    """Sends each verdict as a later step, in messages that seem ever more delayed."""

    interval_us = 0

    async def Rounds(self, requests, context):  # noqa: N802
        sent_us = 10**9
        async for message in requests:
            self.interval_us = max(self.interval_us, message.step_interval_us)
            for task in verify_tasks(message):
                result = wire.to_verify_result(self.verify(task))
                sent_us -= 10**6
                yield pb.VerifyBatchResult(sent_us=sent_us, later_steps=[pb.VerifyBatchResult(results=[result])])


async def test_a_router_commits_later_steps_and_asks_for_an_interval_when_it_is_behind():
    async with cluster([verifier := GatheringVerifier()]) as router:
        await collect(router, ask(6))
        assert not router.snapshot().rounds.verifier_resyncs
        await until(lambda: verifier.interval_us, "a step interval")
