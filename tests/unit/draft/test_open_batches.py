"""Sessions that open together share a call to a real worker, but not their errors."""

import asyncio

import grpc
import pytest
from paceline.common.types import wire
from paceline.common.types.errors import Unavailable
from paceline.discovery.links import error_of
from paceline.discovery.open_batches import MAX_SESSIONS, OpenBatcher
from paceline.drafters.lookups.drafter import NgramDrafter

from tests.unit.draft.draft_kit import INCARNATION, opening
from tests.unit.draft.draft_service_kit import PROMPT, served


async def open_together(drafters, *, goes_down=False, alone=False):
    """Return the results, the sessions in each call, and the number that the worker opened."""
    sizes = []
    async with served(NgramDrafter()) as cluster:

        async def call(request, timeout_s):
            sizes.append(1 + len(request.more))
            if goes_down and len(sizes) > 1:
                raise Unavailable("down")
            try:
                return await cluster.stub.Open(request, timeout=timeout_s)
            except grpc.aio.AioRpcError as error:
                raise error_of(error) from None

        batcher = OpenBatcher(call)
        await batcher.open(wire.to_open(opening("first", PROMPT)), 60, alone=False)
        requests = [wire.to_open(opening(f"s{i}", PROMPT, drafter=name)) for i, name in enumerate(drafters)]
        results = await asyncio.gather(*(batcher.open(r, 60, alone=alone) for r in requests), return_exceptions=True)
        return results, sizes[1:], cluster.worker.sessions - 1


async def test_a_burst_shares_calls_of_bounded_size():
    results, sizes, num_open = await open_together([""] * (MAX_SESSIONS + 3))
    assert {result.incarnation for result in results} == {INCARNATION}
    assert (sizes, num_open) == ([MAX_SESSIONS, 3], MAX_SESSIONS + 3)


@pytest.mark.parametrize("refused", range(3))
async def test_a_refused_session_gets_its_error_and_the_others_open(refused):
    results, _, num_open = await open_together(["missing" if i == refused else "" for i in range(3)])
    assert "missing" in str(results.pop(refused))
    assert ([result.incarnation for result in results], num_open) == ([INCARNATION] * 2, 2)


async def test_a_session_that_is_slow_to_open_has_a_call_of_its_own():
    assert (await open_together([""] * 3, alone=True))[1:] == ([1, 1, 1], 3)


async def test_an_unresponsive_worker_is_not_waited_for_twice():
    results, sizes, _ = await open_together([""] * 3, goes_down=True)
    assert ({type(result) for result in results}, sizes) == ({Unavailable}, [3])
