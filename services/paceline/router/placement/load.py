"""What a router knows about the work on one verifier. Times are seconds on the caller's clock.

A router sees only its own requests. Those of other routers show in the measured speeds.
"""

import math
from collections.abc import Collection, Hashable, Mapping, Sized
from dataclasses import dataclass

from paceline.speculation.cost import CostCurve

PREFILL_TOKENS_PER_SESSION = 512  # a prefill of this length costs a verifier about as much as one more session
QUEUED_TOKEN_WEIGHT = 0.5  # waiting for a token's prefill delays one request, while repeating it delays all
LOADED_TOKEN_WEIGHT = 0.1  # assumed cost of reading a token from a shared cache tier, relative to computing it
SPEED_WINDOW_TOKENS = 8192
TYPICAL_CHUNK_TOKENS = 512
IDLE_STEP_WEIGHT = 0.05  # of one round
ITL_WINDOW_S = 1.0
ITL_EXPIRY_S = 3.0  # sessions that wait for their clients must not keep an old measurement alive


@dataclass(frozen=True, slots=True)
class Prefill:
    """A prompt, and how much of it the verifiers are expected to find in their caches."""

    prompt_tokens: int
    cached_tokens: Mapping[str, int]  # by verifier
    shared_tokens: int = 0  # in a cache tier that all verifiers read

    def tokens_on(self, address: str) -> int:
        """Return the number of tokens that a verifier would compute."""
        return max(1, self.prompt_tokens - max(self.cached_tokens.get(address, 0), self.shared_tokens))

    def saving_on(self, address: str) -> float:
        """Return the work, in tokens, that a verifier's own cache saves compared with an empty one."""
        cached_tokens = self.cached_tokens.get(address, 0)
        return cached_tokens - (1 - LOADED_TOKEN_WEIGHT) * min(cached_tokens, self.shared_tokens)


class VerifierLoad:
    """``interleaves`` says whether the engine runs short prefills beside a long one, or only after it."""

    def __init__(self, address: str, sessions: Sized, curve: CostCurve, *, interleaves: bool = False) -> None:
        self.address = address
        self.sessions = sessions  # the caller keeps them up to date
        self.idle_step_s = curve.seconds(1)
        self._interleaves = interleaves
        self._token_s = curve.seconds(TYPICAL_CHUNK_TOKENS) / TYPICAL_CHUNK_TOKENS
        self._prefills: dict[Hashable, int] = {}  # expected tokens by session, oldest first
        self._queued_tokens = 0
        self._oldest_began_at: float | None = None
        self._overtaking_tokens = 0  # of prefills that ended since then
        self._recent_gaps_s = 0.0
        self._recent_tokens = 0.0
        self._recent_rounds = 0.0
        self._last_round_at = -math.inf

    @property
    def prefilling(self) -> Collection[Hashable]:
        return self._prefills.keys()

    def begin_prefill(self, session: Hashable, expected_tokens: int, now: float) -> None:
        if not self._prefills:
            self._oldest_began_at = now + self.idle_step_s  # a step is probably under way
        self._prefills[session] = expected_tokens
        self._queued_tokens += expected_tokens

    def end_prefill(self, session: Hashable, computed_tokens: int | None, now: float) -> None:
        """``computed_tokens`` is None if the verifier does not say, as after a failover."""
        if session != next(iter(self._prefills), None):
            self._overtaking_tokens += computed_tokens or 0
        elif computed_tokens is not None and self._oldest_began_at is not None:
            num_tokens = computed_tokens + self._overtaking_tokens
            error_s = max(0.0, now - self._oldest_began_at) - self.prefill_s(num_tokens)
            self._token_s += error_s / (SPEED_WINDOW_TOKENS + num_tokens)
        self.cancel_prefill(session)
        self._oldest_start(now)

    def cancel_prefill(self, session: Hashable) -> None:
        if session == next(iter(self._prefills), None):
            self._oldest_began_at = None
            self._overtaking_tokens = 0
        self._queued_tokens -= self._prefills.pop(session, 0)

    def _oldest_start(self, now: float) -> float:
        """Return when the oldest prefill began. Cancellations have no timestamp, so after one this assumes now."""
        if self._oldest_began_at is None:
            self._oldest_began_at = now
        return self._oldest_began_at

    def record_rounds(self, num_rounds: int, num_tokens: int, gaps_s: float, now: float) -> None:
        """Record a step's decodes. ``gaps_s`` is the sum of their times since the previous token."""
        kept = math.exp((self._last_round_at - now) / ITL_WINDOW_S)
        self._recent_rounds = kept * self._recent_rounds + num_rounds
        self._recent_tokens = kept * self._recent_tokens + num_tokens
        self._recent_gaps_s = kept * self._recent_gaps_s + gaps_s
        self._last_round_at = now
        if len(self.sessions) == 1:  # the profile omits the network and the context, and some engines have none
            self.idle_step_s += IDLE_STEP_WEIGHT * (gaps_s / num_rounds - self.idle_step_s)

    def itl_s(self, now: float) -> float:
        """Return the recent inter-token latency, or 0 if nothing is being decoded."""
        is_decoding = len(self.sessions) > len(self._prefills) and now < self._last_round_at + ITL_EXPIRY_S
        return self._recent_gaps_s / self._recent_tokens if is_decoding and self._recent_tokens else 0.0

    @property
    def idle_itl_s(self) -> float:
        """The inter-token latency that a single request would have."""
        return self.idle_step_s * self._recent_rounds / self._recent_tokens if self._recent_tokens else self.idle_step_s

    def prefill_s(self, num_tokens: float) -> float:
        return num_tokens * self._token_s

    def backlog_s(self, now: float) -> float:
        """Return the time that the queued prefills still take."""
        if not self._prefills:
            return 0.0
        oldest_tokens = next(iter(self._prefills.values()))
        remaining_s = self._oldest_start(now) + self.prefill_s(oldest_tokens + self._overtaking_tokens) - now
        # An overdue prefill missed the cache or waits for memory. The later it is, the longer it is likely to take.
        return max(remaining_s, -remaining_s / 2) + self.prefill_s(self._queued_tokens - oldest_tokens)

    def wait_s(self, num_tokens: int, now: float) -> float:
        """Return how long a new prefill would wait for its first step."""
        backlog_s = self.backlog_s(now)
        if self._interleaves and 2 * self.prefill_s(num_tokens) < backlog_s:  # the oldest keeps half of each step
            return min(backlog_s, 2 * self.prefill_s(self._queued_tokens - next(iter(self._prefills.values()))))
        return backlog_s

    def cost(self, prefill: Prefill, now: float) -> float:
        """Return the load that a new request would meet, in sessions. Its cached prefix counts against that."""
        queued_tokens = self.backlog_s(now) / self._token_s if self._token_s else self._queued_tokens
        num_tokens = QUEUED_TOKEN_WEIGHT * queued_tokens - prefill.saving_on(self.address)
        return len(self.sessions) + num_tokens / PREFILL_TOKENS_PER_SESSION
