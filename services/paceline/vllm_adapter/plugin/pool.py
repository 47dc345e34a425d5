"""Places sessions on draft workers and runs each step's round across them."""

import asyncio
import logging
import threading
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from dataclasses import dataclass, field

from paceline.common.runtime.rate_limited_log import RateLimitedLogger
from paceline.common.runtime.rpc.trust import Connect
from paceline.common.types.workers import VerifierInfo
from paceline.vllm_adapter.plugin.options import PluginOptions
from paceline.vllm_adapter.plugin.session import PluginSession
from paceline.vllm_adapter.plugin.worker import Worker

log = logging.getLogger(__name__)

PLACEMENT_INTERVAL_S = 0.1


@dataclass(slots=True)
class Round:
    """One step's request for drafts. The step waits for ``done``, and at the deadline takes the drafts so far."""

    committed: Mapping[str, Sequence[int]]  # new tokens, by request id
    request_ids: Collection[str]  # the requests to draft for
    max_draft_tokens: int
    step_s: float = 0.0  # expected time from the end of this round to the next; 0 if unknown
    drafts: dict[str, tuple[int, ...]] = field(default_factory=dict)
    done: threading.Event = field(default_factory=threading.Event)
    num_pending: int = 0


class Pool:
    """Used only from the event loop, except for ``can_draft``. No method waits for a worker."""

    def __init__(self, options: PluginOptions, target: VerifierInfo, connect: Connect) -> None:
        self._options = options
        self._target = target
        self._connect = connect
        self._workers: dict[str, Worker] = {}
        self._sessions: dict[str, PluginSession] = {}  # by request id
        self._round: Round | None = None
        self._warn = RateLimitedLogger(log)

    @property
    def can_draft(self) -> bool:
        """Whether any worker can draft now. The dictionary is copied because other threads read this."""
        return any(worker.can_draft for worker in self._workers.copy().values())

    async def run(self, addresses: AsyncIterator[Collection[str]]) -> None:
        """Follow the pool's addresses and place sessions, until cancelled."""
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._follow(addresses))
                tasks.create_task(self._keep_placing())
        finally:
            workers, self._workers = self._workers, {}
            await asyncio.gather(*(worker.close() for worker in workers.values()))

    def add(self, request_id: str, tokens: Sequence[int], prompt_len: int, max_tokens: int) -> None:
        session = self._sessions[request_id] = PluginSession(request_id, tokens, prompt_len, max_tokens)
        self._place(session)

    def remove(self, request_id: str) -> None:
        if (session := self._sessions.pop(request_id, None)) is not None:
            for worker in self._workers.values():
                worker.release(session)

    def begin_round(self, current: Round) -> None:
        self._round = current
        for request_id, tokens in current.committed.items():
            if request_id in self._sessions:
                self._sessions[request_id].extend(tokens)
        known = (self._sessions[request_id] for request_id in current.request_ids if request_id in self._sessions)
        sessions = [session for session in known if session.num_remaining_tokens > 1]  # the last token needs no draft
        for worker in self._workers.values():
            ready, num_pending = worker.ask(sessions, current.max_draft_tokens, current.step_s)
            current.drafts |= {key: tokens[: current.max_draft_tokens] for key, tokens in ready.items() if tokens}
            current.num_pending += num_pending
        if not current.num_pending:
            current.done.set()

    def end_round(self) -> None:
        self._round = None
        for worker in self._workers.values():
            # Moving a session costs its prefill, so one miss is not enough.
            if worker.end_round() and any(other.accepts_sessions for other in self._workers.values()):
                worker.release_all()

    def _on_draft(self, session: PluginSession, tokens: tuple[int, ...]) -> None:
        if (current := self._round) is None:
            return
        if tokens:
            current.drafts[session.request_id] = tokens[: current.max_draft_tokens]
        current.num_pending -= 1
        if not current.num_pending:
            current.done.set()

    async def _follow(self, addresses: AsyncIterator[Collection[str]]) -> None:
        """DNS provides discovery, not liveness: a worker that is no longer listed stays until it disconnects."""
        async for listed in addresses:
            for address in listed:
                if address not in self._workers:
                    self._workers[address] = Worker(address, self._options, self._target, self._connect, self._on_draft)
            for address, worker in list(self._workers.items()):
                if address not in listed and not worker.connected:
                    await self._workers.pop(address).close()

    async def _keep_placing(self) -> None:
        """Reopen the sessions that have no lease. This does not depend on steps, which skip an unavailable pool."""
        while True:
            await asyncio.sleep(PLACEMENT_INTERVAL_S)
            for worker in self._workers.values():
                worker.resume_if_due()
            for session in self._sessions.values():
                if not any(worker.holds(session) for worker in self._workers.values()) and not self._place(session):
                    break

    def _place(self, session: PluginSession) -> bool:
        """Open the session on the least loaded worker. Returns False if no worker accepts sessions."""
        available = [worker for worker in self._workers.values() if worker.accepts_sessions]
        if not available:
            reasons = "; ".join(f"{worker.address}: {worker.status}" for worker in self._workers.values())
            self._warn("no draft worker is available, so requests run without drafts (%s)", reasons or "none found")
            return False
        min(available, key=lambda worker: worker.load).open(session)
        return True
