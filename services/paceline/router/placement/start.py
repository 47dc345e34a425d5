"""Decides whether a request starts now and on which verifier, given latency targets.

A verifier gets only enough prefills to stay busy. All others stay at the router, where their order can still change.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

from paceline.common.types.errors import Overloaded
from paceline.router.placement.load import Prefill, VerifierLoad

MAX_RETRY_AFTER_S = 60.0
LOOKAHEAD_SHARE = 0.15  # of the TTFT target: the backlog below which a verifier gets another prefill
MIN_LOOKAHEAD_STEPS = 4
ITL_SHARE = 0.9  # of the target: the measurement is a mean, and some requests are slower
MIN_ITL_OVER_IDLE = 1.1  # a target below this is out of reach, and holding requests for it would only cost throughput


@dataclass(frozen=True, slots=True)
class LatencyTargets:
    ttft_s: float = math.inf
    itl_s: float = math.inf
    queue_timeout_s: float = 30.0

    def refusal(self) -> Overloaded:
        message = "the service is overloaded, and had no room for this request within its queue limit"
        return Overloaded(message, retry_after_s=min(MAX_RETRY_AFTER_S, self.queue_timeout_s / 2))


class StartPolicy:
    def __init__(self, targets: LatencyTargets) -> None:
        self._targets = targets

    def has_room(self, verifier: VerifierLoad, now: float, num_tokens: int = 0) -> bool:
        if verifier.wait_s(num_tokens, now) > self._lookahead_s(verifier):
            return False
        max_itl_s = ITL_SHARE * self._targets.itl_s
        return verifier.itl_s(now) <= max_itl_s or max_itl_s < MIN_ITL_OVER_IDLE * verifier.idle_itl_s

    def _lookahead_s(self, verifier: VerifierLoad) -> float:
        share_s = LOOKAHEAD_SHARE * self._targets.ttft_s if self._targets.ttft_s < math.inf else 0.0
        return max(share_s, MIN_LOOKAHEAD_STEPS * verifier.idle_step_s)

    def choose(
        self, prefill: Prefill, verifiers: Sequence[VerifierLoad], now: float, due_at: float
    ) -> VerifierLoad | None:
        """Return the least loaded verifier that has room and would give the first token by ``due_at``, if any."""
        for verifier in sorted(verifiers, key=lambda verifier: verifier.cost(prefill, now)):
            num_tokens = prefill.tokens_on(verifier.address)
            first_token_at = now + verifier.wait_s(num_tokens, now) + verifier.prefill_s(num_tokens)
            if first_token_at <= due_at and self.has_room(verifier, now, num_tokens):
                return verifier
        return None
