"""The plugin's view of one draft worker: its connection, its leases, its circuit breaker and the current round."""

import asyncio
import logging
import random
import time
import uuid
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import takewhile

from paceline.common.runtime.rate_limited_log import RateLimitedLogger
from paceline.common.runtime.rpc.breaker import Breaker, BreakerState
from paceline.common.runtime.rpc.trust import Connect
from paceline.common.runtime.tasks import cancel_and_wait
from paceline.common.types.draft_tree import MAX_PATH_TOKENS, Commits, Trees
from paceline.common.types.errors import DeadlineExceeded, PacelineError, Unavailable
from paceline.common.types.messages import DraftResult, DraftTask, Fence, Proposal, Resync, SessionOpen
from paceline.common.types.workers import DraftInfo, Release, Side, VerifierInfo
from paceline.discovery.links import DraftAdapter, Info, Link
from paceline.speculation.draft_buffer import DraftBuffer, rows_by_lease
from paceline.speculation.processors import may_draft_ahead
from paceline.speculation.tree_timing import DraftRoundTrip
from paceline.vllm_adapter.plugin.options import PluginOptions
from paceline.vllm_adapter.plugin.session import PluginSession

log = logging.getLogger(__name__)

OPEN_TIMEOUT_S = 5.0
REFUSAL_PAUSE_S = 1.0
RECONNECT_MAX_S = 2.0
FIRST_PAUSE_DEADLINES = 10  # so that steps spend at most about a tenth of their time on a worker's missed deadlines
MAX_PAUSE_S = 10.0
DRAFTING_SHARE = 0.8  # of the deadline; the rest is for the network and serialisation
RENEW_AHEAD_ROUNDS = 32  # such a round waits for the worker's reply, which shows that it is alive
DEFAULT_MAX_SESSIONS = 1024  # for a worker that reports no limit

OnDraft = Callable[[PluginSession, tuple[int, ...]], None]


@dataclass(slots=True)
class _Lease:
    session: PluginSession
    buffer: DraftBuffer
    ahead_tokens: int = 0  # the draft length for which the worker was asked to draft ahead
    release: asyncio.Future[Release] = field(default_factory=asyncio.Future)  # set when the lease ends


class Worker:
    """A ``Listener`` of its own link. Used only from the event loop, except for ``can_draft``.

    Args:
        on_draft: called once for each waiting session of ``ask``, with no tokens if the session lost its lease, unless
            the round ends first.
    """

    def __init__(
        self, address: str, options: PluginOptions, target: VerifierInfo, connect: Connect, on_draft: OnDraft
    ) -> None:
        self.address = address
        self._options = options
        self._target = target
        self._on_draft = on_draft
        self._deadline_s = options.deadline_ms / 1e3
        self._breaker = Breaker(
            probe_timeout_s=self._deadline_s,
            first_pause_s=FIRST_PAUSE_DEADLINES * self._deadline_s,
            max_pause_s=MAX_PAUSE_S,
        )
        self._info: DraftInfo | None = None  # None while the link is down
        self._router_id = ""
        self._drafter = ""  # empty if the worker has no usable drafter or is draining
        self._drafts_ahead = False
        self._round_trip = DraftRoundTrip()
        self._num_rounds = 0
        self._has_missed = False  # the deadline of the last round that waited
        self._refuses_until = 0.0
        self._leases: dict[str, _Lease] = {}  # by session id, from the start of Open
        self._opened: set[str] = set()  # the leases whose Open has succeeded
        self._holders: set[asyncio.Task[None]] = set()  # one per lease, until its Release has returned
        self._pending: dict[str, Fence] = {}  # the current round's unanswered tasks, by session id
        self._asked_at: float | None = None  # None between rounds
        self._warn = RateLimitedLogger(log)
        self._link: Link[DraftTask | Commits] = Link(
            address,
            DraftAdapter(self._receive, on_trees=self._receive_trees),
            self,
            connect=connect,
            router_id=f"vllm-{uuid.uuid4().hex}",
            retry_max_s=RECONNECT_MAX_S,
            rng=random.Random(),  # noqa: S311  # jitter
            perf=time.perf_counter,
        )
        self._link.start()

    @property
    def connected(self) -> bool:
        return self._info is not None

    @property
    def paused(self) -> bool:
        return self._breaker.state is BreakerState.OPEN

    @property
    def can_draft(self) -> bool:
        """Whether the worker has open sessions and is not paused. Any thread may read this."""
        return bool(self._opened) and not self.paused

    @property
    def load(self) -> int:
        return len(self._holders)

    @property
    def accepts_sessions(self) -> bool:
        if self._info is None or not self._drafter or self.paused or time.monotonic() < self._refuses_until:
            return False
        return self.load < (self._info.max_sessions or DEFAULT_MAX_SESSIONS)

    @property
    def status(self) -> str:
        """Why the worker accepts no sessions."""
        if self._info is None:
            return self._link.last_error
        if not self._drafter:
            return "it is draining or has no usable drafter"
        return "it misses the deadline" if self.paused else "it is full or refuses sessions"

    def holds(self, session: PluginSession) -> bool:
        return session.session_id in self._leases

    def resume_if_due(self) -> None:
        """Half-open the breaker once its pause is over. The next round, of any sessions, is the probe."""
        if self.paused and self._breaker.allows(self.address, time.monotonic()):
            self._breaker.forget_probe(self.address)

    async def close(self) -> None:
        self.release_all()
        await cancel_and_wait(*self._holders)
        await self._link.close()  # the end of the stream releases the worker's sessions

    # Leases -----------------------------------------------------------------------------------------------------------

    def open(self, session: PluginSession) -> None:
        """Open a session in the background. Rounds skip it until that has succeeded."""
        opening = session.open(self._router_id, self._drafter, self._options.tenant, self._target.tokenizer_fingerprint)
        buffer = DraftBuffer(max_drafts=MAX_PATH_TOKENS, vocab_size=self._target.vocab_size)
        lease = self._leases[session.session_id] = _Lease(session, buffer)
        holder = asyncio.create_task(self._hold(lease, opening))
        self._holders.add(holder)
        holder.add_done_callback(self._holders.discard)

    def release(self, session: PluginSession) -> None:
        """End the session's lease, if it has one here."""
        lease = self._leases.pop(session.session_id, None)
        if lease is None:
            return
        self._opened.discard(session.session_id)
        lease.release.set_result(session.release(self.address))
        if self._pending.pop(session.session_id, None) is not None:
            self._on_draft(session, ())

    def release_all(self) -> None:
        for lease in list(self._leases.values()):
            self.release(lease.session)

    async def _hold(self, lease: _Lease, opening: SessionOpen) -> None:
        """Open and release in one task, so that a Release never overtakes its Open."""
        try:
            await self._link.open(opening, OPEN_TIMEOUT_S)
        except PacelineError as error:
            self._warn("draft worker %s did not open a session: %s", self.address, error)
            self._refuses_until = time.monotonic() + REFUSAL_PAUSE_S
            if isinstance(error, Unavailable | DeadlineExceeded) and opening.router_id == self._router_id:
                self._link.reset()  # a hung worker then stays down until it answers Describe
            if not lease.release.done():
                self.release(lease.session)
        if not lease.release.done():
            self._opened.add(opening.session_id)
        with suppress(PacelineError):  # the worker expires idle sessions
            await self._link.release(await lease.release)

    # Rounds -----------------------------------------------------------------------------------------------------------

    def ask(
        self, sessions: Sequence[PluginSession], max_draft_tokens: int, step_s: float
    ) -> tuple[dict[str, tuple[int, ...]], int]:
        """Start a round for those of the sessions that are open here. ``step_s`` is the time until the next round.

        Returns the drafts that were made ahead, by request id, and the number of sessions that wait for ``on_draft``.
        """
        asked = [session for session in sessions if session.session_id in self._opened]
        if not asked or self.paused or self._info is None:
            return {}, 0
        deadline_us = max(1, round(DRAFTING_SHARE * self._deadline_s * 1e6))
        step_us = round(step_s * 1e6) if self._drafts_ahead else 0
        self._num_rounds += 1
        renews = self._num_rounds % RENEW_AHEAD_ROUNDS == 0 or self._has_missed
        tasks = []
        ready = {}
        for session in asked:
            lease = self._leases[session.session_id]
            if not step_us or renews or lease.ahead_tokens != max_draft_tokens:
                tasks.append(session.next_task(self._info.incarnation, max_draft_tokens, deadline_us, step_us))
            if step_us:
                lease.ahead_tokens = max_draft_tokens
                ready[session.request_id] = session.drafts_from(lease.buffer)
        now = time.monotonic()
        self._pending = {task.fence.session_id: task.fence for task in tasks}
        self._asked_at = now if tasks else None
        self._link.put(tasks)
        if step_us:
            commits = [session.commit() for session in asked]
            self._link.put([Commits.of(commits, round(now * 1e6), step_us, self._round_trip.allowance_us)])
        return ready, len(self._pending)

    def end_round(self) -> bool:
        """Update the breaker. Returns True if the round was a probe after a pause and missed the deadline again."""
        asked_at, self._asked_at = self._asked_at, None
        if asked_at is None:
            return False
        self._has_missed = bool(self._pending)
        if not self._pending:
            self._breaker.record_success()
            return False
        self._pending = {}
        template = "draft worker %s missed the deadline of %g ms; it is skipped for a while if that continues"
        self._warn(template, self.address, self._options.deadline_ms)
        if self._breaker.closed:
            self._breaker.record_timeout(asked_at, time.monotonic())
            return False
        self._breaker.trip(time.monotonic())
        return True

    def _receive(self, address: str, results: Sequence[DraftResult], start: float) -> None:
        self._breaker.record_message(time.monotonic())
        for result in results:
            fence, outcome = result.fence, result.outcome
            lease = self._leases.get(fence.session_id)
            if lease is None or lease.session.lease_epoch != fence.lease_epoch:
                continue
            if isinstance(outcome, Resync):
                self._warn("draft worker %s lost a session (%s); reopening it", address, outcome.reason.name)
                self.release(lease.session)
            elif self._pending.get(fence.session_id) == fence:
                del self._pending[fence.session_id]
                self._on_draft(lease.session, self._valid_tokens(outcome))

    def _receive_trees(self, trees: Trees) -> None:
        if trees.echo_us:
            self._round_trip.observe(trees.echo_us, time.monotonic())
        for (session_id, lease_epoch), rows in rows_by_lease(trees).items():
            lease = self._leases.get(session_id)
            if lease is not None and lease.session.lease_epoch == lease_epoch:
                lease.buffer.replace_rows(rows)

    def _valid_tokens(self, proposal: Proposal) -> tuple[int, ...]:
        """An id outside the vocabulary would fail vLLM's whole step."""
        return tuple(takewhile(lambda token: token < self._target.vocab_size, proposal.tokens))

    # The link's events ------------------------------------------------------------------------------------------------

    def up(self, side: Side, address: str, info: Info, router_id: str) -> None:
        assert isinstance(info, DraftInfo), info
        self._info, self._router_id = info, router_id
        self._drafter = self._select_drafter(info)
        pair = self._target.resources, info.resources
        # Only models have a tokenizer. Waiting for a lookup costs less than using its drafts one step late.
        models = [drafter for drafter in info.drafters if drafter.tokenizer_fingerprint]
        capable = any(drafter.drafts_ahead for drafter in models if drafter.name == self._drafter)
        self._drafts_ahead = capable and may_draft_ahead(self._options.draft_ahead, *pair, pair)

    def draining(self, side: Side, address: str) -> None:
        self._drafter = ""
        self.release_all()

    def down(self, side: Side, address: str) -> None:
        self._info, self._router_id = None, ""
        self.release_all()

    def record_encode_time(self, start: float) -> None:
        """Only routers measure this."""

    def _select_drafter(self, info: DraftInfo) -> str:
        """Choose as a router does, and log why if that is not the drafter that was asked for."""
        name = self._options.drafter or info.default_drafter
        chosen = info.drafter_for(name, self._target)
        if chosen is not None and chosen.name == name:
            return name
        offered = {drafter.name: drafter for drafter in info.drafters}
        if name in offered:
            reason = offered[name].tokenizer_mismatch(self._target) or "it needs the target's hidden states"
        else:
            reason = f"the worker offers only {', '.join(offered)}"
        outcome = "the worker is not used" if chosen is None else f"using {chosen.name} instead"
        self._warn("draft worker %s: drafter %s is not used, because %s; %s", self.address, name, reason, outcome)
        return "" if chosen is None else chosen.name
