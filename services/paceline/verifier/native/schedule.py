"""The scheduling policy: divides a step's token budget between decodes and chunked prefills.

As in vLLM, there are no separate phases, only tokens that are not in the KV cache yet. A running round with one such
token is a decode. Any other round is a prefill, including one that waits for KV pages; its last chunk is sampled.

1. Decodes get one token each, in ``RoundRobinQueue`` order. Draft tokens follow as ``draft_scheduler`` admits them. A
   quarter of the budget is reserved if prefills are waiting.
2. Prefills get the rest, up to the limit of ``PrefillLimiter``: half for the oldest, then shortest first. Prompts thus
   finish one after another instead of all slowly, and a long one delays neither a short one nor a prefix cache hit.
3. If a prefill finds no KV pages, no later one is admitted: small sessions would take all the pages that become free.
4. Prefills that complete in this step get any remaining budget for their draft tokens.

Decodes that were not scheduled move ahead of those that were.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from paceline.common.types.moving_average import Ema
from paceline.speculation.cost import CostCurve
from paceline.speculation.draft_scheduler import DraftOffer, select
from paceline.verifier.sessions import MIN_TOKEN_BUDGET

MIN_PREFILL_CHUNK = 16  # smaller chunks re-read the prompt's KV cache too often to pay off
PREFILL_RESERVE_DIVISOR = 4
MAX_ITL_SLOWDOWN = 3.0  # default ITL limit during prefills, relative to a decode-only step


@dataclass(slots=True)
class TokenAllocation:
    """The tokens that one round needs and is given in a step. Drafts are scheduled only if the round is sampled."""

    num_uncomputed_tokens: int  # at least 1: the last committed token is never in the KV cache
    num_draft_tokens: int
    arrival_index: int = 0
    # Set while the session has no KV pages. Tries to allocate them, and updates the two counts above.
    admit: Callable[[TokenAllocation], bool] | None = None
    num_scheduled_tokens: int = 0  # excludes drafts; at most num_uncomputed_tokens
    num_scheduled_drafts: int = 0
    confidence: Sequence[float] = ()  # this and the next: see DraftOffer
    forced: bool = False

    @property
    def is_decode(self) -> bool:
        return self.num_uncomputed_tokens == 1 and self.admit is None

    @property
    def is_sampled(self) -> bool:
        return self.num_scheduled_tokens == self.num_uncomputed_tokens

    @property
    def total_tokens(self) -> int:
        return self.num_scheduled_tokens + self.num_scheduled_drafts


def schedule_step(
    allocations: Sequence[TokenAllocation],
    token_budget: int,
    max_prefill_tokens: int | None = None,
) -> None:
    """Fill in the scheduled counts of ``allocations``, which are given in fair order."""
    assert token_budget >= MIN_TOKEN_BUDGET, token_budget
    prefill_budget = token_budget if max_prefill_tokens is None else min(max_prefill_tokens, token_budget)
    decodes = [allocation for allocation in allocations if allocation.is_decode]
    prefills = [allocation for allocation in allocations if not allocation.is_decode]
    num_reserved = min(prefill_budget, max(1, token_budget // PREFILL_RESERVE_DIVISOR)) if prefills else 0
    decodes = decodes[: token_budget - num_reserved]
    for decode in decodes:
        decode.num_scheduled_tokens = 1
    _schedule_drafts(decodes, token_budget - num_reserved - len(decodes))
    prefill_budget = min(prefill_budget, token_budget - sum(decode.total_tokens for decode in decodes))
    if prefills:
        unused_budget = _schedule_prefills(prefills, prefill_budget)
        _schedule_drafts([prefill for prefill in prefills if prefill.is_sampled], unused_budget)


def _schedule_drafts(pending: Sequence[TokenAllocation], token_budget: int) -> None:
    counts = [item.num_draft_tokens for item in pending]
    if sum(counts) > token_budget:
        counts = select(
            [DraftOffer(item.num_draft_tokens, item.confidence, item.forced) for item in pending], token_budget
        )
    for item, count in zip(pending, counts, strict=True):
        item.num_scheduled_drafts = count


def _schedule_prefills(prefills: Sequence[TokenAllocation], token_budget: int) -> int:
    """Schedule prefill chunks and return the unused budget."""
    oldest = min(prefills, key=lambda item: item.arrival_index)
    half = (token_budget + 1) // 2
    by_length = sorted(
        prefills, key=lambda item: (item.num_uncomputed_tokens - half * (item is oldest), item.arrival_index)
    )
    kv_cache_full = False
    for prefill, max_chunk in ((oldest, half), *((item, token_budget) for item in by_length)):
        if prefill.admit is not None and token_budget:
            kv_cache_full = kv_cache_full or not prefill.admit(prefill)
            if kv_cache_full:
                continue
            prefill.admit = None
        num_new_tokens = min(max_chunk, prefill.num_uncomputed_tokens - prefill.num_scheduled_tokens, token_budget)
        prefill.num_scheduled_tokens += num_new_tokens
        token_budget -= num_new_tokens
    return token_budget


class PrefillLimiter:
    """Limits the prefill tokens of a step to bound the inter-token latency (ITL) of running requests.

    A step costs its decode-only time plus a time per prefill token, which grows with prompt length. Both are measured.

    Args:
        curve: Step time by number of tokens.
        max_itl_s: The ITL limit; 0 means MAX_ITL_SLOWDOWN times the decode-only step time.
    """

    def __init__(self, curve: CostCurve, max_itl_s: float = 0.0) -> None:
        self._curve = curve
        self._max_itl_s = max_itl_s
        self._prefill_token_s = Ema()

    def decode_wait_s(self) -> float:
        """Return how long a prefill-only step should wait for decodes whose next rounds are in flight.

        Sharing a step saves one read of the weights, so waiting pays for up to that long.
        """
        return self._curve.seconds(1)

    def max_prefill_tokens(self, num_decode_tokens: int, *, in_flight: bool = False) -> int | None:
        """Return the prefill limit, or None if only the token budget applies.

        Decodes still ``in_flight`` wait for this step and then their own, so the time is split over two steps.
        """
        decode_s = self._curve.seconds(num_decode_tokens)
        token_s = self.prefill_token_s(num_decode_tokens)
        if not num_decode_tokens or token_s <= 0:
            return None
        slack_s = (self._max_itl_s or MAX_ITL_SLOWDOWN * decode_s) - decode_s
        return max(MIN_PREFILL_CHUNK, int(slack_s / (1 + in_flight) / token_s))

    def prefill_token_s(self, num_decode_tokens: int = 0) -> float:
        """Return the time that one prefill token adds to a step."""
        chunk_s = self._curve.seconds(num_decode_tokens + MIN_PREFILL_CHUNK) - self._curve.seconds(num_decode_tokens)
        return self._prefill_token_s.get(chunk_s / MIN_PREFILL_CHUNK)

    def observe(self, num_decode_tokens: int, num_prefill_tokens: int, duration_s: float) -> None:
        if num_prefill_tokens:
            prefill_s = max(0.0, duration_s - self._curve.seconds(num_decode_tokens))
            self._prefill_token_s.add(prefill_s / num_prefill_tokens)
        else:
            self._curve.observe(num_decode_tokens, duration_s)


class RoundRobinQueue:
    """The waiting sessions: FIFO for each router, and round-robin between routers.

    Invariants: no router's queue is empty, and a session is queued at most once.
    """

    def __init__(self) -> None:
        self._queues: dict[str, dict[str, None]] = {}  # router id -> ordered set of session ids

    def __len__(self) -> int:
        return sum(map(len, self._queues.values()))

    def __contains__(self, entry: tuple[str, str]) -> bool:
        router_id, session_id = entry
        return session_id in self._queues.get(router_id, ())

    def push(self, router_id: str, session_id: str) -> None:
        queue = self._queues.setdefault(router_id, {})
        assert session_id not in queue, session_id
        queue[session_id] = None

    def remove(self, router_id: str, session_id: str) -> None:
        queue = self._queues.get(router_id)
        if queue is not None:
            queue.pop(session_id, None)
            if not queue:
                del self._queues[router_id]

    def order(self) -> list[str]:
        """Return the first session id of each router, then the second of each, and so on."""
        queues = [list(queue) for queue in self._queues.values()]
        max_len = max(map(len, queues), default=0)
        return [queue[index] for index in range(max_len) for queue in queues if index < len(queue)]

    def rotate(self) -> None:
        """Move the first router to the back."""
        if self._queues:
            first = next(iter(self._queues))
            self._queues[first] = self._queues.pop(first)
