"""Drives ``rounds`` with asyncio and gRPC: does what is ready, brings it messages, wakes it at its deadlines."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Collection, Coroutine, Sequence
from contextlib import aclosing
from functools import partial
from typing import Any

from paceline.config.router import RouterConfig
from paceline.registry.sources import members
from paceline.rounds.actions import Actions, Open, Release
from paceline.rounds.counters import WorkerState
from paceline.rounds.membership import MembershipChange, WorkerKey
from paceline.rounds.rounds import Rounds
from paceline.rounds.workers import KnownDraftWorker, KnownVerifier
from paceline.router.links import Codecs, DraftAdapter, Info, Link, Task, VerifierAdapter, WorkerAdapter
from paceline.runtime.trust import Trust
from paceline.types.errors import PacelineError, Unavailable
from paceline.types.messages import DraftResult, StepReport, VerifyResult
from paceline.types.requests import Event
from paceline.types.workers import CacheTier, Side, UnusedDrafter, VerifierInfo

log = logging.getLogger(__name__)

MAX_CALLS = 8192  # Open and Release under way; beyond that releases are left to the workers' time to live
CLOSE_S = 1.0

Deliver = Callable[[str, "Event | PacelineError"], None]


class Driver:
    """One router's connections and clockwork. It belongs to one event loop.

    Args:
        deliver: takes events and ends of answers, by session id; must not call back into the driver.
        clock: monotonic seconds, for deadlines.
        perf: seconds, for measuring the router's own time.
    """

    def __init__(
        self,
        config: RouterConfig,
        rounds: Rounds,
        *,
        deliver: Deliver,
        router_id: str,
        clock: Callable[[], float],
        perf: Callable[[], float],
        rng: random.Random,
    ) -> None:
        self.codecs = Codecs()
        self._rounds = rounds
        self._deliver = deliver
        self._clock = clock
        self._calls: set[asyncio.Task[None]] = set()
        self._timer: tuple[float, asyncio.TimerHandle] | None = None
        self._changed = asyncio.Event()  # a worker came or went
        self._caches: dict[str, tuple[CacheTier, ...]] = {}  # by verifier, as it told last
        verifiers = VerifierAdapter(self._on_verdicts, self._on_heartbeat, self._caches.__setitem__, self.codecs)
        self._adapters: dict[Side, WorkerAdapter[Any]] = {
            Side.VERIFIER: verifiers,
            Side.DRAFT: DraftAdapter(self._on_drafts),
        }
        self._config, self._trust, self._router_id, self._rng, self._perf = (
            config,
            Trust.of(config),
            router_id,
            rng,
            perf,
        )
        self._membership = rounds.workers.membership
        self._links: dict[WorkerKey, Link[Any]] = {}
        self._logged_unused: set[UnusedDrafter] = set()
        self._made = 0  # links so far
        self._following: asyncio.Task[None] | None = None

    # Life -------------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Begin connecting to all workers, and to those that come."""
        self._following = asyncio.get_running_loop().create_task(self._follow(), name="registry")

    @property
    def members(self) -> int:
        """Workers it has links to, up or not."""
        return len(self._links)

    async def _follow(self) -> None:
        while True:
            try:
                async with aclosing(members(self._config, self._trust)) as lists:
                    async for listed in lists:
                        self._change(self._membership.update(listed))
            except Exception:  # a router that nobody joins any more would run dry with the next rollout
                log.exception("the registry: a bug")
                await asyncio.sleep(self._config.reconnect_max_s)
            else:
                return

    def _change(self, change: MembershipChange) -> None:
        for side, address in change.forget:
            link = self._links.pop((side, address))
            link.cancel()
            self._spawn(link.close())
            self._caches.pop(address, None)
            self._rounds.forget(side, address)
        for side, address in change.connect:
            self._made += 1
            self._links[side, address] = Link(
                address,
                self._adapters[side],
                self,
                connect=partial(self._trust.channel, side=side),
                router_id=f"{self._router_id}.{self._made}",  # a worker may still know an earlier link to it
                retry_max_s=self._config.reconnect_max_s,
                rng=random.Random(self._rng.getrandbits(64)),  # noqa: S311 - jitter
                perf=self._perf,
            )
            self._links[side, address].start()

    async def until(self, reached: Callable[[], bool], timeout_s: float) -> bool:
        """Wait until something holds that changes with workers coming and going; False if it did not in time."""
        try:
            async with asyncio.timeout(timeout_s):
                while not reached():
                    self._changed.clear()
                    await self._changed.wait()
        except TimeoutError:
            return reached()
        return True

    def up(self, side: Side, address: str, info: Info, router_id: str) -> None:
        """See Listener."""
        self._membership.up((side, address))
        if isinstance(info, VerifierInfo):
            self._rounds.verifier_up(address, info, router_id, self._clock())
        else:
            self._rounds.draft_worker_up(address, info, router_id, self._clock())
        self._changed.set()
        self.flush()
        self._log_unused_drafters()

    def _log_unused_drafters(self) -> None:
        """Once for each cause, however many workers share it and however often they reconnect."""
        workers = self._rounds.workers
        for address in workers.draft_workers:
            for unused in workers.unused_drafters(address, self._config.default_drafter):
                if unused not in self._logged_unused:
                    self._logged_unused.add(unused)
                    log.warning(
                        "drafter %s at %s is unused for %s: %s", unused.name, address, unused.target, unused.reason
                    )

    def leaving(self, side: Side, address: str) -> None:
        """See Listener."""
        if side is Side.VERIFIER:
            self._rounds.verifier_draining(address, self._clock())
        else:
            self._rounds.draft_worker_draining(address, self._clock())
        self.flush()

    def down(self, side: Side, address: str) -> None:
        """See Listener."""
        if side is Side.VERIFIER:
            self._rounds.verifier_down(address, self._clock())
        else:
            self._rounds.draft_worker_down(address, self._clock())
        self._changed.set()
        self.flush()
        self._change(self._membership.down((side, address)))

    def spent(self, tasks: Sequence[Task], start: float) -> None:
        """See Listener."""
        self._rounds.record_router_time([task.fence.session_id for task in tasks], start)

    def unreached(self, side: Side) -> str:
        """Why workers of a kind are away, for an error's text."""
        reasons = [f"{address}: {link.last_error}" for (kind, address), link in self._links.items() if kind is side]
        return "; ".join(reasons) or "none is configured, or in the registry"

    async def close(self) -> None:
        """Let releases under way finish for a moment, then drop all connections."""
        if self._following is not None:
            self._following.cancel()
            await asyncio.gather(self._following, return_exceptions=True)
        self.flush()
        if self._timer is not None:
            self._timer[1].cancel()
            self._timer = None
        if self._calls:
            await asyncio.wait(self._calls, timeout=CLOSE_S)
        await asyncio.gather(*(link.close() for link in self._links.values()))
        for call in self._calls:
            call.cancel()
        await asyncio.gather(*self._calls, return_exceptions=True)
        if self._timer is not None:  # links going down may have set it again
            self._timer[1].cancel()

    # Messages ---------------------------------------------------------------------------------------------------

    def _on_drafts(self, address: str, results: Sequence[DraftResult], start: float) -> None:
        self._rounds.on_drafts(address, results, self._clock())
        self.flush()
        self._rounds.record_router_time([result.fence.session_id for result in results], start)

    def _on_verdicts(self, address: str, results: Sequence[VerifyResult], step: StepReport, start: float) -> None:
        self._rounds.on_verdicts(address, results, step, self._clock())
        self.flush()
        self._rounds.record_router_time([result.fence.session_id for result in results], start)

    def _on_heartbeat(self, address: str, session_ids: Collection[str], kv_held: int) -> None:
        self._rounds.heartbeat(address, session_ids, self._clock(), kv_held=kv_held)
        self.flush()

    def _on_timer(self) -> None:
        self._timer = None
        self._rounds.tick(self._clock())
        self.flush()

    def flush(self) -> None:
        """Do what is ready. Call it after every input."""
        while actions := self._rounds.take_actions():  # delivering can end a session, whose releases come next
            self._do(actions)
        self._arm()

    def _do(self, actions: Actions) -> None:
        for address, drafts in actions.drafts.items():
            self._links[Side.DRAFT, address].put(drafts)
        for address, verifies in actions.verifies.items():
            self._links[Side.VERIFIER, address].put(verifies)
        for opening in actions.opens:
            self._spawn(self._open(opening))
        for release in actions.releases:
            if len(self._calls) < MAX_CALLS:
                self._spawn(self._release(release))
        for session_id, event in actions.events:
            self._deliver(session_id, event)

    def _arm(self) -> None:
        deadline = self._rounds.next_deadline()
        if self._timer is not None:
            if self._timer[0] == deadline:
                return
            self._timer[1].cancel()
            self._timer = None
        if deadline is not None:
            wait = max(0.0, deadline - self._clock())
            self._timer = deadline, asyncio.get_running_loop().call_later(wait, self._on_timer)

    # Calls ------------------------------------------------------------------------------------------------------

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._calls.add(task)
        task.add_done_callback(self._calls.discard)

    def _link(self, call: Open | Release) -> Link[Any]:
        """Raises Unavailable if its worker was forgotten since the call was asked for."""
        link = self._links.get((call.side, call.address))
        if link is None:
            raise Unavailable(f"a {call.side.value} worker is gone")
        return link

    async def _open(self, call: Open) -> None:
        try:
            incarnation = await self._link(call).open(call.opening, call.timeout_s)
        except Exception as error:  # whatever it is, the session waits for it
            if not isinstance(error, PacelineError):
                log.exception("%s on %s: a bug", call.opening.session_id, call.address)
                error = Unavailable(f"a {call.side.value} worker did not open the session")
            self._rounds.open_failed(call, error, self._clock())
        else:
            self._rounds.opened(call, incarnation, self._clock())
        self.flush()

    async def _release(self, call: Release) -> None:
        try:
            await self._link(call).release(call)
        except PacelineError as error:
            log.debug("release of %s on %s: %s", call.session_id, call.address, error)

    # Facts ------------------------------------------------------------------------------------------------------

    def workers(self) -> tuple[WorkerState, ...]:
        """Every member, as the router sees it; verifiers first."""
        states = (self._state(side, address, link) for (side, address), link in self._links.items())
        return tuple(sorted(states, key=lambda each: (each.side != Side.VERIFIER.value, each.address)))

    def _state(self, side: Side, address: str, link: Link[Any]) -> WorkerState:
        known = self._rounds.workers.by_side(side).get(address)
        cohorts = self._rounds.cohorts.get(address) if side is Side.VERIFIER else None
        up = known is not None and known.up
        step = known.step if isinstance(known, KnownVerifier) else StepReport()
        return WorkerState(
            address=address,
            side=side.value,
            up=up,
            leaving=known is not None and known.up and (known.draining or address in self._membership.cordoned),
            error="" if up else link.last_error,
            sessions=len(known.sessions) if known else 0,
            breaker=known.breaker.state.value if isinstance(known, KnownDraftWorker) else "",
            cohorts=cohorts.num_cohorts if cohorts is not None else 0,
            link=link.counters,
            waiting=step.waiting,
            preemptions=step.preemptions,
            recomputed_tokens=step.recomputed_tokens,
            kv_usage=known.kv_usage if up and isinstance(known, KnownVerifier) else 0.0,
            cache=self._caches.get(address, ()) if up else (),
            unused_drafters=self._rounds.workers.unused_drafters(address, self._config.default_drafter),
        )
