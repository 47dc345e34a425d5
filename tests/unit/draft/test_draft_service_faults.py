"""Fault handling in the draft service: invalid messages, failing drafters and routers that stop reading."""

import grpc
import pytest
from paceline.common.types import wire
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.facts import DraftRun
from paceline.common.types.messages import DraftResult, Fence, Proposal
from paceline.draft.intake import WINDOW_BYTES
from paceline.draft.service import DraftStream, DraftStreams
from paceline.drafters.lookups.drafter import NgramDrafter
from paceline.v1 import common_pb2 as common
from paceline.v1 import draft_pb2 as pb

from tests.support.waiting import PATIENCE_S, bounded
from tests.unit.draft.draft_kit import INCARNATION, CountingDrafter, opening, task
from tests.unit.draft.draft_service_kit import PROMPT, GatedDrafter, batch, drafted, read, served


async def test_a_stream_belongs_to_one_router_and_survives_messages_of_others() -> None:
    async with served(NgramDrafter()) as cluster:
        await cluster.open(opening(tokens=PROMPT))
        stream = cluster.rounds()
        for rounds in (("", 1), ("r", 2)), (("q", 3), ("", 4), ("r", 5)):
            for router, round_id in rounds:
                await stream.write(batch(task(PROMPT, round_id=round_id), router=router))
            assert (await read(stream))[0].fence.round_id == rounds[-1][1]


async def test_errors_of_open_have_their_status_and_unused_features_are_refused() -> None:
    async with served(NgramDrafter()) as cluster:
        with pytest.raises(grpc.aio.AioRpcError, match=r"offered here \(ngram\), got 'model'") as caught:
            await cluster.open(opening(drafter="model"))
        assert caught.value.code() is grpc.StatusCode.INVALID_ARGUMENT
        await cluster.open(opening())
        stream = cluster.stub.Features(timeout=PATIENCE_S)
        assert (await stream.read()).bytes == WINDOW_BYTES
        await stream.write(pb.FeatureChunk(session_id="s", lease_epoch=1, incarnation=INCARNATION))
        [want] = (await stream.read()).wants
        assert (want.session_id, want.refused) == ("s", True)
        described = await cluster.stub.Describe(common.DescribeRequest())
        assert described.incarnation == INCARNATION


async def test_a_drafter_may_fail_twice_but_not_three_times_in_a_row() -> None:
    broken = CountingDrafter()
    runs: list[DraftRun] = []
    async with served(broken, observe=runs.append) as cluster:
        await cluster.open(opening(tokens=PROMPT))
        stream = cluster.rounds()

        async def play(round_id: int) -> tuple[int, ...]:
            await stream.write(batch(task(PROMPT, round_id=round_id)))
            (result,) = await read(stream)
            return drafted(result)

        broken.broken = True
        assert [await play(round_id) for round_id in (1, 2)] == [(), ()]
        broken.broken = False
        assert await play(3) == (5, 6, 7, 8)
        broken.broken = True
        assert [await play(round_id) for round_id in (4, 5)] == [(), ()]
        assert not cluster.service.failed.is_set()
        assert await play(6) == ()
        await bounded(cluster.service.failed.wait())
    assert [bool(run.error) for run in runs] == [True, True, False, True, True, True]


@pytest.mark.parametrize("cause", [RuntimeError("a bug"), FloatingPointError("no numbers")], ids=repr)
async def test_a_drafter_failure_costs_only_its_own_sessions_their_drafts(
    cause: Exception, caplog: pytest.LogCaptureFixture
) -> None:
    drafter = CountingDrafter()
    drafter.cause = cause
    drafter.poison = {"b", "d"}
    async with served(drafter) as cluster:
        for name in "abcde":
            await cluster.open(opening(name, PROMPT))
        stream = cluster.rounds()
        for round_id in range(1, 8):
            await stream.write(batch(*(task(PROMPT, session_id=name, round_id=round_id) for name in "abcde")))
            found: dict[str, tuple[int, ...]] = {}
            while len(found) < 5:
                found |= {result.fence.session_id: drafted(result) for result in await read(stream)}
            assert found == {name: () if name in drafter.poison else (5, 6, 7, 8) for name in "abcde"}
        assert not cluster.service.failed.is_set()
        assert {ask.session_id for requests in drafter.batches[-6:] for ask in requests} == {"a", "c", "e"}
        cluster.worker.check_integrity()
        drafter.poison = set()  # under a new lease it is tried again
        await cluster.open(opening("b", PROMPT, lease_epoch=2))
        await stream.write(batch(task(PROMPT, session_id="b", epoch=2)))
        assert drafted((await read(stream))[0]) == (5, 6, 7, 8)
    (logged,) = (record for record in caplog.records if "failed on session" in record.getMessage())
    assert bool(logged.exc_info) == isinstance(cause, RuntimeError)  # what it was fed may have been no numbers


async def test_a_run_that_never_ends_is_a_failure() -> None:
    stuck = GatedDrafter("stuck")
    async with served(stuck, run_limit_s=0.1) as cluster:
        await cluster.open(opening(tokens=PROMPT))
        stream = cluster.rounds()
        await stream.write(batch(task(PROMPT)))
        (result,) = await read(stream)
        assert drafted(result) == ()
        await bounded(cluster.service.failed.wait())
        stuck.gate.set()


async def test_a_router_that_does_not_read_loses_results_and_memory_stays_bounded() -> None:
    stream = DraftStream(max_unsent=2)
    stream.name("r")
    with pytest.raises(InvalidRequest):
        stream.name("q")
    result = DraftResult(Fence("s", "i", 1, 1, 1, bytes(8)), Proposal((1,)))
    message = pb.DraftBatchResult(results=[wire.to_draft_result(result)])
    for _ in range(5):
        stream.send(message)
    stream.close()
    stream.close()
    stream.send(message)
    assert len([message async for message in stream]) == 2
    DraftStreams().deliver([("gone", result)])
