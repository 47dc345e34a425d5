"""Simulated router-to-worker connections with delay, loss, duplication, reordering and disconnects."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from paceline.common.runtime.worker.streams import RouterStream, Streams
from paceline.common.types.errors import DeadlineExceeded, PacelineError, Unavailable

from tests.sim.workers import SimDraft, SimVerifier
from tests.sim.world import World


@dataclass(frozen=True, slots=True)
class NetworkConditions:
    """Network delays and fault rates. Probabilities are per message."""

    delay_min_s: float = 0.0001
    delay_max_s: float = 0.003
    reorder: float = 0.0  # probability that a message may overtake others; gRPC streams never allow it
    drop: float = 0.0
    duplicate: float = 0.0
    call_loss: float = 0.0  # probability of losing a unary call's request, and likewise its response


class SimStream(RouterStream):
    """The worker's end of a connection, read without an event loop."""

    def take(self) -> list[Any]:
        return [self._unsent.get_nowait() for _ in range(self._unsent.qsize())]

    def _overflow(self, message: Any) -> None:
        raise AssertionError("the simulation never read this stream")


class SimStreams(Streams):
    def report_progress(self, stream: RouterStream) -> None:
        """Simulated sessions have total deadlines, which progress does not extend."""


class Connection:
    """The link between a router and a worker. Every connect gets a new router id."""

    def __init__(self, world: World, worker: SimVerifier | SimDraft, network: NetworkConditions, router: str) -> None:
        self.world, self.worker, self.network = world, worker, network
        self.up = False
        self._frozen_until = 0.0
        self._router = router
        self._connects = 0
        self._last_arrival = {"▶": 0.0, "◀": 0.0}  # by direction

    @property
    def router_id(self) -> str:
        return f"{self._router}.{self._connects}"

    def connect(self) -> str:
        """Returns the connection's router id."""
        assert self.worker.alive
        self.up = True
        self._connects += 1
        # The stream stays anonymous until its first batch.
        self.streams = SimStreams(SimStream, drain_notice=None)
        self.stream = self.streams.add()
        return self.router_id

    def freeze(self, until: float) -> None:
        """Hold all messages without breaking the stream. Calls that expire meanwhile are never served."""
        self._frozen_until = until

    def to_worker(self, tasks: list[Any]) -> None:
        router_id, generation = self.router_id, self.worker.generation

        def arrive() -> None:
            if self.worker.alive and self.worker.generation == generation and self.router_id == router_id:
                self.stream.name(router_id)
                self.worker.receive(router_id, tasks)

        self._transmit("▶", f"{self.worker.address} {len(tasks)}", arrive)

    def to_router(self, router_id: str, action: Callable[[], None]) -> None:
        def arrive() -> None:
            if self.up and self.router_id == router_id:
                action()

        self._transmit("◀", self.worker.address, arrive)

    def call(
        self,
        work: Callable[[], Any],
        timeout_s: float,
        done: Callable[[Any], None],
        failed: Callable[[PacelineError], None],
    ) -> None:
        """Make a unary call. It times out if its request or response is lost."""
        rng, generation = self.world.rng, self.worker.generation
        request_lost, response_lost = (rng.random() < self.network.call_loss for _ in range(2))
        request_delay_s, response_delay_s = self._delay(), self._delay()
        request_delay_s += max(0.0, self._frozen_until - self.world.now)
        request_lost |= request_delay_s > timeout_s

        def serve() -> None:
            if not self.worker.alive or self.worker.generation != generation:
                self.world.after(response_delay_s, partial(failed, Unavailable("connection refused")))
                return
            try:
                response = work()
            except PacelineError as error:
                self.world.after(response_delay_s, partial(failed, error))
                return
            if not response_lost:
                self.world.after(response_delay_s, partial(done, response))

        if not request_lost:
            self.world.after(request_delay_s, serve)
        if request_lost or response_lost:
            self.world.after(timeout_s, partial(failed, DeadlineExceeded("no response")))

    def _delay(self) -> float:
        return self.world.rng.uniform(self.network.delay_min_s, self.network.delay_max_s)

    def _transmit(self, direction: str, label: str, arrive: Callable[[], None]) -> None:
        if self.world.rng.random() < self.network.drop:
            self.world.log(f"{direction} {label} dropped")
            return
        self.world.log(f"{direction} {label}")
        at = max(self.world.now, self._frozen_until) + self._delay()
        if self.world.rng.random() >= self.network.reorder:
            at = self._last_arrival[direction] = max(at, self._last_arrival[direction])
        self.world.at(at, arrive)
        if self.world.rng.random() < self.network.duplicate:
            self.world.at(at + self._delay(), arrive)
