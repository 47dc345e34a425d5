"""How a request's rounds become chunks."""

import asyncio

import pytest
from paceline.common.types.errors import Unavailable
from paceline.common.types.messages import TokenSource, Verdict
from paceline.common.types.requests import MAX_CHUNK_ROUNDS, Chunk, Committed, Completed, Delivery, Started
from paceline.router.event_queue import HIGH_WATERMARK, LOW_WATERMARK, EventQueue

from tests.unit.router.scripted_router import STOPPED

MOVED = Started("r", "s", "m", "f", "other", (1,), 0, 2, class_changed=True)
END = Completed(STOPPED, 1, 1)


class HeldQueue(EventQueue):
    """A queue whose pacer releases it only when the test says so."""

    def __init__(self, *, gathering=True, **delivery):
        self.releases = []
        self.pauses = []
        super().__init__(Delivery(**delivery), self, self.pauses.append)
        if gathering:
            self.start_gathering()

    def hold(self, release):
        self.releases.append(release)

    def commit(self, *tokens):
        for token in tokens:
            self.put_round(Committed(token, Verdict((token,), (TokenSource.TARGET_ONLY,), 0, 0), token, 1))

    async def due(self):
        """Read everything that needs no waiting."""
        events = []
        while True:
            reading = asyncio.ensure_future(self.get())
            await asyncio.sleep(0)
            if reading.cancel():
                return events
            event = reading.result()
            events.append(event.tokens if isinstance(event, Chunk) else event)


@pytest.mark.parametrize("is_stream", [True, False])
async def test_the_first_rounds_are_not_held(is_stream):
    queue = HeldQueue(gathering=False, is_stream=is_stream)
    queue.commit(0, 1)
    assert await queue.due() == [[0], [1]]


async def test_a_released_stream_gets_everything_that_is_waiting():
    queue = HeldQueue()
    queue.commit(0, 1)
    assert await queue.due() == []
    (release,) = queue.releases
    release()
    queue.commit(2)
    assert await queue.due() == [[0, 1, 2]]


async def test_other_events_are_not_held_and_keep_their_place():
    queue = HeldQueue()
    queue.commit(0, 1)
    queue.put(MOVED)
    queue.commit(2, 3)
    assert await queue.due() == [[0, 1], MOVED]
    queue.put(END)
    assert await queue.due() == [[2, 3], END]


async def test_an_unstreamed_reader_gets_full_chunks_and_the_rest_before_an_error():
    queue = HeldQueue(max_rounds=3, is_stream=False)
    queue.commit(*range(8))
    assert await queue.due() == [[0, 1, 2], [3, 4, 5]]
    assert not queue.releases
    queue.fail(Unavailable("gone"))
    assert (await queue.get()).tokens == [6, 7]
    with pytest.raises(Unavailable):
        await queue.get()


@pytest.mark.parametrize("num_early", range(1, 7))
async def test_chunks_are_full_however_late_the_reader_takes_the_first_round(num_early):
    queue = HeldQueue(gathering=False, max_rounds=3, is_stream=False)
    queue.commit(*range(num_early))
    assert (await queue.get()).tokens == [0]
    queue.start_gathering()
    chunks = await queue.due()
    queue.commit(*range(num_early, 6))
    queue.put(END)
    assert chunks + await queue.due() == [[1, 2, 3], [4, 5], END]


async def test_a_slow_reader_pauses_its_session_until_it_catches_up():
    queue = HeldQueue()
    num_rounds = HIGH_WATERMARK + 2  # rounds in flight may still finish
    queue.commit(*range(num_rounds))
    read = []
    while num_rounds - len(read) > LOW_WATERMARK:
        assert queue.pauses == [True]
        chunk = await queue.get()
        assert len(chunk.rounds) == MAX_CHUNK_ROUNDS
        read += chunk.tokens
    assert queue.pauses == [True, False]
    queue.releases.pop()()
    assert read + (await queue.get()).tokens == list(range(num_rounds))
