"""KV cache admission and preemption. No I/O, clock or threads."""

from collections.abc import Callable, Collection, Iterable, Sequence

from paceline.engine.interface import PagedEngine
from paceline.engine.kv_cache.pages import KvRequest
from paceline.verifier.session_table import SessionTable
from paceline.verifier.sessions import PREEMPT_IDLE_S, VerifierSession

HEADROOM_TOKENS = 64  # admission leaves every running session KV pages for this many more tokens
MIN_TOKENS_AHEAD = 32  # the pages for follow-up steps are topped up when they hold fewer
MAX_USAGE_AHEAD = 0.9  # share of the KV cache


class KvAdmission:
    """Admits and preempts a verifier's sessions between steps.

    KV pages are allocated for existing tokens, not for ``max_tokens``, so more sessions run than would fit at full
    length. When pages run out, an idle session is preempted, or else the newest. It keeps its tokens, sampler, lease,
    pending round and queue position. Its pages stay in the prefix cache until they are evicted, and recomputation is
    bitwise reproducible, so preemption affects only latency.

    Every session eventually finishes: the oldest active one is never preempted for another, and one that could not
    fit alone is refused when it is opened.
    """

    def __init__(
        self, kv: PagedEngine, table: SessionTable, *, share_prefixes: bool, on_preempt: Callable[[str], None]
    ) -> None:
        self._kv = kv
        self._table = table
        self._share_prefixes = share_prefixes
        self._on_preempt = on_preempt
        self._pinned: frozenset[str] = frozenset()  # sessions in the running step
        self._deferred_frees: dict[str, bool] = {}  # pinned session id -> whether the session has finished
        self.num_preemptions = 0
        self.num_recomputed_tokens = 0

    @property
    def has_deferred_frees(self) -> bool:
        """Whether a session of the running step has ended."""
        return bool(self._deferred_frees)

    def publish(self, session: VerifierSession) -> None:
        """Add the session's computed tokens to the prefix cache."""
        self._kv.publish(session.session_id, session.ledger.cache_tokens, session.num_computed_tokens)

    def free(self, session: VerifierSession, *, keep: bool = True, finished: bool = True) -> None:
        """Free a session's KV pages, after the step if it is pinned. They stay cached if ``keep`` is set."""
        if not session.running:
            return
        if session.session_id in self._pinned:
            self._deferred_frees[session.session_id] = finished
        else:
            self._kv.free(session.session_id, keep=keep, finished=finished)

    def pin(self, session_ids: Collection[str]) -> None:
        """Defer freeing the KV pages of a step's sessions until ``unpin``."""
        assert not self._pinned, sorted(self._pinned)
        self._pinned = frozenset(session_ids)

    def unpin(self, *, failed: bool = False, except_for: Collection[str] = ()) -> None:
        self._pinned = frozenset(except_for)
        for session_id in [session_id for session_id in self._deferred_frees if session_id not in self._pinned]:
            self._kv.free(session_id, keep=not failed, finished=self._deferred_frees.pop(session_id))

    def reserve_ahead(self, sessions: Iterable[VerifierSession], kv_tokens: int) -> None:
        """Reserve KV pages for follow-up steps, which cannot allocate any, unless the cache is nearly full."""
        short = [item for item in sessions if item.num_reserved_tokens - len(item.ledger.tokens) < MIN_TOKENS_AHEAD]
        if not short or self._kv.num_used_kv_tokens + len(short) * HEADROOM_TOKENS > MAX_USAGE_AHEAD * kv_tokens:
            return
        for session in short:
            length = len(session.ledger.tokens) + min(HEADROOM_TOKENS, session.output.remaining - 1)
            if length > session.num_reserved_tokens and self._kv.reserve(session.session_id, length):
                session.num_reserved_tokens = length

    def reserve_or_preempt(self, sessions: Sequence[VerifierSession], now: float) -> None:
        """Reserve KV pages for the committed tokens of those sessions that are running, preempting as needed."""
        for session in sessions:
            if len(session.ledger.tokens) <= session.num_reserved_tokens:
                continue
            while session.running and not self._kv.reserve(session.session_id, len(session.ledger.tokens)):
                self._preempt(self._longest_idle(now) or max(self._running(), key=lambda other: other.arrival_index))

    def reserve_drafts(self, session: VerifierSession, num_drafts: int) -> int:
        """Reserve KV pages for all drafts or none, without preempting, and return how many fit."""
        length = len(session.ledger.tokens) + num_drafts
        fits = length <= session.num_reserved_tokens or self._kv.reserve(session.session_id, length)
        return num_drafts if fits else 0

    def admit(self, session: VerifierSession, now: float) -> bool:
        """Try to allocate KV pages for a waiting session, preempting only idle ones."""
        while True:
            running = self._running()
            headroom = sum(min(HEADROOM_TOKENS, other.output.remaining) for other in (*running, session))
            request = KvRequest(
                session_id=session.session_id,
                tokens=session.ledger.cache_tokens,
                max_len=len(session.ledger.tokens),
                cache_scope=session.ledger.opening.cache_scope,
                share=self._share_prefixes and session.prompt_logprobs is None,
                headroom=headroom if running else 0,
                images=session.ledger.opening.images,
            )
            num_cached_tokens = self._kv.admit(request)
            if num_cached_tokens is not None:
                break
            idle = self._longest_idle(now)
            if idle is None:
                return False
            self._preempt(idle)
        self.num_recomputed_tokens += session.admit(num_cached_tokens)
        return True

    def withdraw(self, session: VerifierSession) -> None:
        """Undo the admission of a session that has computed nothing since."""
        self.free(session, finished=False)
        session.preempt()

    def count_decode_tokens(self, now: float) -> tuple[int, int]:
        """Return the decode tokens of queued rounds, and an estimate for the rounds still in flight from routers."""
        num_queued = num_in_flight = 0
        for session in self._running():
            if session.num_uncomputed_tokens == 1 and session.round is not None:
                num_queued += 1 + len(session.round.drafts)
            elif session.num_uncomputed_tokens == 1 and session.output.finish is None:
                num_in_flight += session.last_active_s > now - PREEMPT_IDLE_S
        return num_queued, num_in_flight

    def check_integrity(self) -> None:
        state = f"{self._pinned=} {self._deferred_frees=}"
        assert self._deferred_frees.keys() <= self._pinned, state
        for session in self._running():
            assert session.session_id not in self._deferred_frees, f"{session.session_id}: {state}"

    def _running(self) -> list[VerifierSession]:
        return [session for session in self._table if session.running]

    def _longest_idle(self, now: float) -> VerifierSession | None:
        cutoff_s = now - PREEMPT_IDLE_S
        idle = [session for session in self._running() if session.round is None and session.last_active_s <= cutoff_s]
        return min(idle, key=lambda session: session.last_active_s, default=None)

    def _preempt(self, session: VerifierSession) -> None:
        self.num_preemptions += 1
        self.free(session, finished=False)
        session.preempt()
        self._on_preempt(session.session_id)
