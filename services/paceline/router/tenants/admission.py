"""Lets requests await a concurrency slot from the fair queue."""

import asyncio
from collections.abc import Callable

from paceline.common.types.errors import DeadlineExceeded, PacelineError
from paceline.router.placement.fair_queue import FairQueue
from paceline.router.placement.ticket import Ticket, Work


class Admission:
    """``on_change`` lets the rounds time the queue, and end the sessions that it has refused."""

    def __init__(self, queue: FairQueue, clock: Callable[[], float], on_change: Callable[[], None]) -> None:
        self.queue = queue
        self._clock = clock
        self._on_change = on_change

    async def acquire(self, ticket: Ticket, timeout_s: float, extension_s: Callable[[], float] = lambda: 0.0) -> None:
        """Wait for a slot. The caller must ``release`` the ticket, even after an error.

        Whenever the time is up, ``extension_s`` says how much longer to wait.
        """
        decision: asyncio.Future[PacelineError | None] = asyncio.get_running_loop().create_future()
        ticket.notify(decision.set_result)
        self.queue.arrive(ticket, self._clock())
        if not decision.done():
            self._on_change()
        while not decision.done():
            if timeout_s <= 0:
                raise DeadlineExceeded("the deadline passed while the request waited to be admitted")
            await asyncio.wait([decision], timeout=timeout_s)
            timeout_s = extension_s()
        if (refusal := decision.result()) is not None:
            raise refusal

    def refuse(self, ticket: Ticket, error: PacelineError) -> None:
        self.queue.refuse(ticket, error)
        self._on_change()

    def release(self, ticket: Ticket, actual: Work) -> None:
        self.queue.release(ticket, actual, self._clock())
