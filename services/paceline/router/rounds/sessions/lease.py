"""A session's claim on one worker."""

from dataclasses import dataclass

from paceline.common.types.features import Feed
from paceline.common.types.workers import DrafterInfo
from paceline.speculation.steering import UNLIMITED, DraftLimits


@dataclass(slots=True)
class Lease:
    worker: str  # address
    epoch: int
    num_synced_tokens: int  # tokens that the worker is known to have
    incarnation: str = ""  # empty until the worker has opened the session
    feed: Feed | None = None  # destination of context features, if the drafter needs them
    expected_cached_tokens: int = 0  # verifiers only: the prefix cache hit predicted at placement
    drafter: DrafterInfo | None = None  # draft workers only
    is_fallback: bool = False  # the drafter replaces one that a guardrail disabled
    prefill_deferred: bool = False  # as far as is known, the draft model has not prefilled the session
    limits: DraftLimits = UNLIMITED  # set by guardrails

    def mark_open(self, incarnation: str) -> None:
        self.incarnation = incarnation

    def expect_cached(self, num_tokens: int) -> None:
        self.expected_cached_tokens = num_tokens

    def assign(self, drafter: DrafterInfo, worker_incarnation: str, *, is_fallback: bool) -> None:
        self.drafter = drafter
        self.is_fallback = is_fallback
        if drafter.needs_features:
            self.feed = Feed(self.worker, worker_incarnation, self.epoch, drafter.projector)

    def limit(self, limits: DraftLimits) -> None:
        self.limits = limits

    def record_reply(self, text_len: int, *, prefill_deferred: bool) -> None:
        self.num_synced_tokens = max(self.num_synced_tokens, text_len)
        self.prefill_deferred = prefill_deferred
