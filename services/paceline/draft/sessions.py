"""Per-session state of a draft worker: fencing, an advisory copy of the tokens, and the current round."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

from paceline.common.types.messages import (
    DraftResult,
    DraftTask,
    Fence,
    PrefixDigest,
    Resync,
    ResyncReason,
    SessionOpen,
    Timing,
)
from paceline.drafters.interface import DraftRequest, DraftSession
from paceline.speculation.pricing import Prices

US_PER_S = 1e6


@dataclass(slots=True, eq=False)
class PendingTask:
    leased: LeasedSession
    task: DraftTask
    router_id: str  # the router that sent the task most recently
    arrived_s: float
    max_tokens: int  # K, capped by the worker's and the session's limits
    max_lookup_tokens: int = 0  # capped likewise

    @property
    def deadline_s(self) -> float:
        """The time after which the result is useless, on the same clock as ``arrived_s``."""
        return self.arrived_s + self.task.deadline_us / US_PER_S if self.task.deadline_us else math.inf

    def to_request(self, now: float) -> DraftRequest:
        fence = self.task.fence
        task = self.task
        prices = Prices(task.token_us / US_PER_S, tuple(row_us / US_PER_S for row_us in task.rows_us or (task.row_us,)))
        budget_s, limits = self.deadline_s - now, task.proposer_limits
        return DraftRequest(
            fence.session_id,
            fence.base_len,
            self.max_tokens,
            budget_s,
            prices,
            proposer_limits=limits,
            max_lookup_tokens=self.max_lookup_tokens,
            load=task.load,
        )

    def timing(self, started_s: float, ended_s: float, now: float) -> Timing:
        """Return the queue, compute and total times of a task whose result is sent at ``now``."""
        return Timing(_to_us(started_s - self.arrived_s), _to_us(ended_s - started_s), _to_us(now - self.arrived_s))


@dataclass(slots=True)
class FeatureProgress:
    num_positions: int = 0  # contiguous from position 0
    source: str = ""  # the stream that carries them
    requested_position: int = -1  # the position most recently requested from the target
    should_wait: bool = True  # whether tasks wait for features in flight; cleared when a wait times out
    num_evictions: int = 0
    backoff_rounds: int = 0  # rounds until evicted features are requested again


class LeasedSession:
    """A session under one lease.

    Invariants: ``fence`` belongs to the last admitted round. Before the first round ``fence``, ``pending`` and
    ``result`` are None; afterwards exactly one of ``pending`` and ``result`` is set.
    """

    def __init__(self, opening: SessionOpen, drafter: str, lane_name: str, now_s: float) -> None:
        self.session = DraftSession.opened(opening, drafter)
        self.router_id = opening.router_id
        self.session.last_active_s = now_s
        self.lane_name = lane_name
        self.fence: Fence | None = None
        self.pending: PendingTask | None = None
        self.result: DraftResult | None = None
        self.feature_progress = FeatureProgress()
        self.failed = False  # the drafter raised on this session, so it gets no more drafts under this lease
        self._max_len = opening.prompt_len + opening.sampling.max_tokens
        self._opening = replace(opening, tokens=())
        self._opened = (len(opening.tokens), self.session.digest.value)

    @property
    def num_tokens(self) -> int:
        return len(self.session.tokens)

    @property
    def num_remaining_tokens(self) -> int:
        """The number of tokens that the target may still commit."""
        return self._max_len - self.num_tokens

    @property
    def can_draft(self) -> bool:
        grammar = self.session.grammar
        return not self.failed and (grammar is None or grammar.state.done())

    def opened_by(self, opening: SessionOpen) -> bool:
        """Whether ``opening`` repeats the call that created this session."""
        same = replace(opening, tokens=()) == self._opening
        return same and (len(opening.tokens), PrefixDigest(opening.tokens).value) == self._opened

    def check_fence(self, fence: Fence) -> Resync | None:
        """Return the reason to reject a round with this fence, or None if the fence is valid."""
        if fence.lease_epoch < self.session.lease_epoch:
            return Resync(ResyncReason.STALE_LEASE, self.num_tokens)
        if fence.lease_epoch > self.session.lease_epoch:  # this worker never saw that lease's Open
            return Resync(ResyncReason.UNKNOWN_SESSION)
        if self.fence is None or fence.round_id > self.fence.round_id:
            return None
        # The same round id with a different prefix counts as an old round.
        return None if fence == self.fence else Resync(ResyncReason.OLD_ROUND, self.num_tokens)

    def append(self, task: DraftTask) -> bool:
        """Append the task's committed tokens. Returns False and changes nothing if they do not match its fence."""
        known = self.num_tokens
        base_len = task.fence.base_len
        overlap = known - task.append_from
        ends_at_base = task.append_from + len(task.appended) == base_len
        if overlap < 0 or base_len < known or not (ends_at_base or (base_len == known and not task.appended)):
            return False
        tokens = self.session.tokens
        if tuple(tokens[task.append_from : task.append_from + len(task.appended)]) != task.appended[:overlap]:
            return False
        new_tokens = task.appended[overlap:]
        if len(new_tokens) > self.num_remaining_tokens:
            return False
        self.session.digest.catch_up(tokens, known)
        self.session.digest.extend(new_tokens)
        if self.session.digest.value != task.fence.prefix_digest:
            self.session.digest = PrefixDigest(tokens)  # rare; a digest cannot be rolled back
            return False
        tokens.extend(new_tokens)
        return True

    def append_unfenced(self, append_from: int, appended: Sequence[int]) -> None:
        """Append committed tokens that no task carried, if they continue the known ones."""
        tokens = self.session.tokens
        if overlap := len(tokens) - append_from:
            if overlap < 0 or tokens[append_from:] != list(appended[:overlap]):
                return
            appended = appended[overlap:]
        if len(tokens) + len(appended) <= self._max_len:
            tokens += appended

    def begin_round(self, fence: Fence) -> None:
        """Start a round, abandoning any unfinished earlier one."""
        self.fence = fence
        self.pending = None
        self.result = None

    def finish_round(self, result: DraftResult) -> DraftResult:
        """Finish the round and cache its result for retries."""
        self.pending = None
        self.result = result
        return result


def _to_us(seconds: float) -> int:
    return max(0, round(seconds * US_PER_S))
