"""Runs the sans-I/O ``rounds`` core on asyncio and gRPC: performs its actions, feeds it messages, sets its timer."""

import asyncio
import logging
import random
import time
from collections.abc import Callable, Collection, Coroutine, Sequence
from contextlib import aclosing
from dataclasses import replace
from functools import partial
from typing import Any

from paceline.common.config.router import RouterConfig
from paceline.common.runtime.rpc.trust import Trust
from paceline.common.runtime.tasks import cancel_and_wait
from paceline.common.types.draft_tree import Trees
from paceline.common.types.errors import PacelineError, Unavailable
from paceline.common.types.messages import DraftResult, StepReport
from paceline.common.types.requests import Event
from paceline.common.types.workers import CacheTier, CacheUsage, DrafterInfo, Release, Side, UnusedDrafter, VerifierInfo
from paceline.discovery.links import (
    Codecs,
    DraftAdapter,
    Info,
    Link,
    Step,
    VerifierAdapter,
    WorkerAdapter,
)
from paceline.discovery.sources import members
from paceline.router.chat.formats import chat_format_of, format_warnings
from paceline.router.images.uploads import ImageUploads
from paceline.router.rounds.actions import Actions, Open
from paceline.router.rounds.counters import WorkerState
from paceline.router.rounds.rounds import Rounds
from paceline.router.rounds.workers.membership import MembershipChange, WorkerKey
from paceline.router.rounds.workers.table import KnownDraftWorker, KnownVerifier
from paceline.text.chat_format import ChatFormat
from paceline.text.pool import TextPool

log = logging.getLogger(__name__)

MAX_PENDING_CALLS = 8192  # Open and Release RPCs; beyond this, releases are left to the workers' session TTL
CLOSE_TIMEOUT_S = 1.0


class Driver:
    """Owns a router's worker links, whose ``Listener`` it is. Belongs to one event loop.

    ``deliver`` receives each session's events and final error, and must not call back into the driver.
    """

    def __init__(
        self,
        config: RouterConfig,
        rounds: Rounds,
        deliver: Callable[[Sequence[tuple[str, Event | PacelineError]]], None],
        *,
        router_id: str,
        clock: Callable[[], float],
        rng: random.Random,
        pool: TextPool,
    ) -> None:
        self.codecs = Codecs()
        self.images = ImageUploads(
            pool, rounds.workers, partial(self._link, Side.VERIFIER), clock, rounds.policy.heartbeat_timeout_s
        )
        self._rounds = rounds
        self._deliver = deliver
        self._clock = clock
        self._calls: set[asyncio.Task[None]] = set()
        self._timer: tuple[float, asyncio.TimerHandle] | None = None
        self._changed = asyncio.Event()  # a worker connected or disconnected
        self._continuations: dict[str, CacheTier] = {}  # the latest report of each draft worker
        self._registry_state: CacheTier | None = None
        self._config = config
        self._trust = Trust.of(config)
        self._router_id = router_id
        self._rng = rng
        self._membership = rounds.workers.membership
        self._links: dict[WorkerKey, Link[Any]] = {}
        self._logged_formats: set[str] = set()
        self._logged_unused: set[UnusedDrafter] = set()
        self._num_links_created = 0
        self._registry_task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Connect to the configured workers, and to any that the registry lists now or later."""
        self._registry_task = asyncio.get_running_loop().create_task(self._watch_registry(), name="registry")

    @property
    def num_links(self) -> int:
        return len(self._links)

    async def _watch_registry(self) -> None:
        while True:
            try:
                async with aclosing(members(self._config, self._trust, self._on_registry_state)) as updates:
                    async for listed in updates:
                        self._apply_membership(self._membership.update(listed))
            except Exception:  # if this loop ended, a rollout would leave the router with no workers
                log.exception("internal error while watching the registry")
                await asyncio.sleep(self._config.reconnect_max_s)
            else:
                return

    def _on_registry_state(self, state: CacheTier) -> None:
        self._registry_state = replace(state, name="registry")

    def redis_states(self) -> list[CacheTier]:
        """Return the distinct states of Redis for the registry and for the connected draft workers."""
        known = self._rounds.workers.by_side(Side.DRAFT)
        drafts = [state for address, state in self._continuations.items() if address in known and known[address].up]
        return list(dict.fromkeys(filter(None, [self._registry_state, *drafts])))

    def _apply_membership(self, change: MembershipChange) -> None:
        for side, address in change.forget:
            link = self._links.pop((side, address))
            link.cancel()
            self._spawn(link.close())
            self._continuations.pop(address, None)
            self._rounds.forget(side, address)
        for side, address in change.connect:
            self._num_links_created += 1
            self._links[side, address] = Link(
                address,
                self._make_adapter(side),
                self,
                connect=partial(self._trust.channel, side=side),
                router_id=f"{self._router_id}.{self._num_links_created}",  # the worker may remember an earlier link
                retry_max_s=self._config.reconnect_max_s,
                rng=random.Random(self._rng.getrandbits(64)),  # noqa: S311 - jitter
                perf=time.perf_counter,
            )
            self._links[side, address].start()

    def _make_adapter(self, side: Side) -> WorkerAdapter[Any]:
        if side is Side.VERIFIER:
            return VerifierAdapter(self._on_verdicts, self._on_heartbeat, self._on_cache_tiers, self.codecs)
        return DraftAdapter(self._on_drafts, self._continuations.__setitem__, self._on_versions, self._on_trees)

    async def wait_until(self, condition: Callable[[], bool], timeout_s: float) -> bool:
        """Wait for a condition on the set of connected workers. Return False on timeout."""
        try:
            async with asyncio.timeout(timeout_s):
                while not condition():
                    self._changed.clear()
                    await self._changed.wait()
        except TimeoutError:
            return condition()
        return True

    def up(self, side: Side, address: str, info: Info, router_id: str) -> None:
        self._membership.up((side, address))
        if isinstance(info, VerifierInfo):
            self._rounds.verifier_up(address, info, router_id, self._clock())
            self._log_unknown_formats(info)
        else:
            self._rounds.draft_worker_up(address, info, router_id, self._clock())
        self._changed.set()
        self.flush()
        self._log_unused_drafters()

    def chat_format(self, info: VerifierInfo) -> ChatFormat:
        return chat_format_of(info.model_id, self.codecs.get(info.codec_fingerprint), self._config)

    def _log_unknown_formats(self, info: VerifierInfo) -> None:
        for warning in format_warnings(info.model_id, self.chat_format(info)):
            if warning not in self._logged_formats:
                self._logged_formats.add(warning)
                log.warning("%s", warning)

    def _log_unused_drafters(self) -> None:
        """Warn once per cause, however many workers share it and however often they reconnect."""
        workers = self._rounds.workers
        for address in workers.draft_workers:
            for unused in workers.unused_drafters(address, self._config.default_drafter):
                if unused not in self._logged_unused:
                    self._logged_unused.add(unused)
                    log.warning(
                        "drafter %s at %s is unused for %s: %s", unused.name, address, unused.target, unused.reason
                    )

    def draining(self, side: Side, address: str) -> None:
        if side is Side.VERIFIER:
            self._rounds.verifier_draining(address, self._clock())
        else:
            self._rounds.draft_worker_draining(address, self._clock())
        self.flush()

    def down(self, side: Side, address: str) -> None:
        if side is Side.VERIFIER:
            self._rounds.verifier_down(address, self._clock())
        else:
            self._rounds.draft_worker_down(address, self._clock())
        self._changed.set()
        self.flush()
        self._apply_membership(self._membership.down((side, address)))

    def record_encode_time(self, start: float) -> None:
        self._rounds.record_router_time(start)

    def connection_errors(self, side: Side) -> str:
        reasons = [f"{address}: {link.last_error}" for (kind, address), link in self._links.items() if kind is side]
        return "; ".join(reasons) or "none is configured or registered"

    async def close(self) -> None:
        """Give pending releases a moment to finish, then close all links."""
        await cancel_and_wait(self._registry_task)
        self.flush()
        if self._timer is not None:
            self._timer[1].cancel()
            self._timer = None
        if self._calls:
            await asyncio.wait(self._calls, timeout=CLOSE_TIMEOUT_S)
        await asyncio.gather(*(link.close() for link in self._links.values()))
        await cancel_and_wait(*self._calls)
        if self._timer is not None:  # links going down may have set it again
            self._timer[1].cancel()

    def _on_drafts(self, address: str, results: Sequence[DraftResult], start: float) -> None:
        self._rounds.on_drafts(address, results, self._clock())
        self.flush()
        self._rounds.record_router_time(start)

    def _on_versions(self, address: str, versions: tuple[DrafterInfo, ...]) -> None:
        self._rounds.draft_versions_changed(address, versions, self._clock())
        self.flush()

    def _on_trees(self, trees: Trees) -> None:
        self._rounds.relay_trees(trees)
        self.flush()

    def _on_verdicts(self, address: str, steps: Sequence[Step], start: float) -> None:
        if self._rounds.relay_commits(*steps[0]):
            self.flush()
        self._rounds.record_router_time(start)
        # The links write first. This still runs before the verifier's next message is read.
        asyncio.get_running_loop().call_soon(self._commit, address, steps)

    def _commit(self, address: str, steps: Sequence[Step]) -> None:
        start = self._rounds.perf()
        for index, (results, step) in enumerate(steps):
            if index:
                self._rounds.relay_commits(results, step)
            self._rounds.on_verdicts(address, results, step, self._clock())
        self.flush()
        self._rounds.record_router_time(start)

    def _on_heartbeat(self, address: str, session_ids: Collection[str], kv_held: int) -> None:
        self._rounds.heartbeat(address, session_ids, self._clock(), kv_held=kv_held)
        self.flush()

    def _on_cache_tiers(self, address: str, tiers: tuple[CacheTier, ...], usage: CacheUsage) -> None:
        if (verifier := self._rounds.workers.verifiers.get(address)) is not None:
            verifier.record_cache_tiers(tiers)
            verifier.cache_usage = usage

    def _on_timer(self) -> None:
        self._timer = None
        self._rounds.tick(self._clock())
        self.flush()

    def flush(self) -> None:
        """Perform all pending actions. Call this after every input to ``rounds``."""
        while actions := self._rounds.take_actions():  # delivering can end a session, whose releases come next
            self._perform(actions)
        self._arm_timer()

    def _perform(self, actions: Actions) -> None:
        for address, drafts in actions.drafts.items():
            self._links[Side.DRAFT, address].put(drafts)
        for address, commits in actions.commits.items():
            self._links[Side.DRAFT, address].put(commits)
        for address, trees in actions.trees.items():
            self._links[Side.VERIFIER, address].put(trees)
        for address, verifies in actions.verifies.items():
            self._links[Side.VERIFIER, address].put(verifies)
        for opening in actions.opens:
            self._spawn(self._open(opening))
        releases: dict[WorkerKey, list[Release]] = {}
        for release in actions.releases:
            releases.setdefault((release.side, release.address), []).append(release)
        for calls in releases.values():
            if len(self._calls) < MAX_PENDING_CALLS:
                self._spawn(self._release(calls))
        if actions.events:
            self._deliver(actions.events)

    def _arm_timer(self) -> None:
        deadline = self._rounds.next_deadline()
        if self._timer is not None:
            if deadline is None or self._timer[0] <= deadline:  # an early tick only sets the timer again
                return
            self._timer[1].cancel()
            self._timer = None
        if deadline is not None:
            delay_s = max(0.0, deadline - self._clock())
            self._timer = deadline, asyncio.get_running_loop().call_later(delay_s, self._on_timer)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._calls.add(task)
        task.add_done_callback(self._calls.discard)

    def _link(self, side: Side, address: str) -> Link[Any]:
        """Raises Unavailable if the worker was removed after the call was scheduled."""
        link = self._links.get((side, address))
        if link is None:
            raise Unavailable(f"a {side.value} worker is gone")
        return link

    async def _open(self, call: Open) -> None:
        try:
            if call.opening.images and call.side is Side.VERIFIER:
                await self._send_images(call)
            incarnation = await self._link(call.side, call.address).open(call.opening, call.timeout_s)
        except Exception as error:  # the session waits for a result, so every failure must be reported
            if not isinstance(error, PacelineError):
                log.exception("internal error while opening session %s on %s", call.opening.session_id, call.address)
                error = Unavailable(f"a {call.side.value} worker did not open the session")
            self._rounds.open_failed(call, error, self._clock())
        else:
            self._rounds.opened(call, incarnation, self._clock())
        self.flush()

    async def _send_images(self, call: Open) -> None:
        session = self._rounds.sessions.get(call.opening.session_id)
        verifier = self._rounds.workers.verifiers.get(call.address)
        if session is None or verifier is None or verifier.info.images is None:
            raise Unavailable("the session or its verifier is gone")
        await self.images.send_missing(verifier, session.spec.cache_scope, session.spec.images)

    async def _release(self, calls: Sequence[Release]) -> None:
        try:
            await self._link(calls[0].side, calls[0].address).release(*calls)
        except PacelineError as error:
            log.debug("release of %d sessions on %s: %s", len(calls), calls[0].address, error)
            self._rounds.release_failed(calls, self._clock())
            self.flush()

    def workers(self) -> tuple[WorkerState, ...]:
        """Return the state of every worker, verifiers first."""
        states = (self._state(side, address, link) for (side, address), link in self._links.items())
        return tuple(sorted(states, key=lambda state: (state.side != Side.VERIFIER.value, state.address)))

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
            cache=known.cache_tiers if up and isinstance(known, KnownVerifier) else (),
            cache_usage=known.cache_usage if up and isinstance(known, KnownVerifier) else None,
            unused_drafters=self._rounds.workers.unused_drafters(address, self._config.default_drafter),
            engine=known.info.capabilities.engine if isinstance(known, KnownVerifier) else "",
        )
