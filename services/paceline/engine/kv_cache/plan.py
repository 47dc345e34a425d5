"""Divides a memory budget among KV pages, sliding windows and recurrent states.

An engine plans with the shapes of its loaded layers, and ``paceline serve`` with those that the model's files state.
"""

import math
from bisect import bisect_right
from dataclasses import dataclass
from functools import cached_property

from paceline.common.types.errors import InvalidRequest
from paceline.engine.kv_cache.capacity import MIN_TOKENS, KvBudget, format_bytes, max_tokens, round_down_context
from paceline.engine.kv_cache.checkpoint_schedule import INTERVAL_PAGES
from paceline.engine.kv_cache.shapes import CacheShape
from paceline.engine.kv_cache.sizes import PAGE, count_pages
from paceline.engine.kv_cache.states import StateCapacity
from paceline.engine.kv_cache.windows import WindowCapacity, WindowLimits

MAX_STATE_SESSIONS = 256
MIN_CHECKPOINTS = 4  # as many as one step can write for a session
REGULAR_WINDOWS_SHARE = 1 / 8  # of a conversation's KV pages: the memory that its regular checkpoints may add


@dataclass(frozen=True, slots=True)
class KvPlan:
    tokens: int
    states: StateCapacity | None = None
    windows: WindowCapacity | None = None


@dataclass(frozen=True)
class KvCosts:
    """What a model's cache takes in memory.

    Attributes:
        feature_bytes: per token, of all projectors.
        step_tokens: the most rows of a step. With None, sliding-window layers keep every token.
    """

    shape: CacheShape
    feature_bytes: int = 0
    step_tokens: int | None = None

    @cached_property
    def windowed_layers(self) -> frozenset[int]:
        return self.shape.windowed_layers if self.step_tokens else frozenset()

    @cached_property
    def window_token_bytes(self) -> int:
        return sum(self.shape.layers[index].width for index in self.windowed_layers) * self.shape.item_bytes

    @cached_property
    def token_bytes(self) -> int:
        """What stays for every token of a context."""
        return self.shape.token_bytes - self.window_token_bytes + self.feature_bytes

    @property
    def has_checkpoints(self) -> bool:
        return bool(self.windowed_layers or self.shape.recurrent)

    def needed_bytes(self, tokens: int, sessions: int = 1) -> int:
        """Return the least memory in which some sessions run at once, with so many tokens together."""
        num_pages = count_pages(tokens)
        window_pages = min(num_pages, self._limits.pages_for(sessions))
        pages_bytes = PAGE * (num_pages * self.token_bytes + window_pages * self.window_token_bytes)
        return pages_bytes + sessions * self.shape.session_bytes + MIN_CHECKPOINTS * self.shape.state_bytes

    def budget_for(self, tokens: int, sessions: int) -> int:
        """Return a budget whose default division has room for the sessions. ``tokens`` is a power of two."""
        num_bytes = self.needed_bytes(tokens, sessions)
        if self.shape.recurrent:
            # KV pages get up to half of a budget, and checkpoints up to a third of the rest.
            pages_bytes = tokens * self.token_bytes
            return max(2 * pages_bytes, 3 * (num_bytes - pages_bytes))
        return num_bytes

    def longest_context(self, num_bytes: int) -> int:
        lengths = range(PAGE, num_bytes // self.token_bytes + 1, PAGE)
        return PAGE * bisect_right(lengths, num_bytes, key=self.needed_bytes)

    def default_tokens(self, num_bytes: int, context: int | None, threads: int) -> int:
        """Return the capacity for a budget, leaving room for concurrent sessions and for checkpoints."""
        limit = min(max_tokens(context, threads), self.longest_context(num_bytes))
        if self.shape.recurrent:
            tokens = num_bytes // 2 // self.token_bytes
        else:
            # Short sessions need both kinds of page alike. Window pages give way only to a longer context.
            for_short = num_bytes // (self.token_bytes + self.window_token_bytes)
            for_long = (num_bytes - self._window_reserve(num_bytes)) // self.token_bytes
            tokens = max(for_short, min(for_long, count_pages(context or limit) * PAGE))
        return round_down_context(min(limit, max(MIN_TOKENS, tokens) // PAGE * PAGE), context)

    def complete(self, tokens: int, spare_bytes: int) -> KvPlan:
        """Add windows or states to the KV pages. There is always enough for one session."""
        if self.shape.recurrent:
            return KvPlan(tokens, states=self._states(tokens, spare_bytes))
        if self.windowed_layers:
            return KvPlan(tokens, windows=self._windows(tokens, spare_bytes))
        return KvPlan(tokens)

    @cached_property
    def _limits(self) -> WindowLimits:
        return WindowLimits(max(self.shape.windows.values(), default=0), self.step_tokens or 0)

    def _window_reserve(self, num_bytes: int) -> int:
        # A conversation needs two windows: one moves with the answer, and the other stays at the end of the prompt.
        two_windows = self._limits.pages_for(2) * PAGE * self.window_token_bytes
        return min(max(two_windows, num_bytes // 4), num_bytes // 2)

    def _windows(self, tokens: int, spare_bytes: int) -> WindowCapacity:
        affordable = spare_bytes // (PAGE * self.window_token_bytes)
        pages = min(count_pages(tokens), max(self._limits.pages_for(1), affordable))
        interval = self._limits.span * self.window_token_bytes / (REGULAR_WINDOWS_SHARE * self.token_bytes)
        return WindowCapacity(pages, self._limits, math.ceil(interval / INTERVAL_PAGES) * INTERVAL_PAGES)

    def _states(self, tokens: int, spare_bytes: int) -> StateCapacity:
        """Like pages, all checkpoints are touched eventually, so they get no more memory than the KV cache."""
        num_pages = tokens // PAGE
        slot_bytes = self.shape.state_bytes
        session_bytes = self.shape.session_bytes
        checkpoint_bytes = min(spare_bytes // 3, spare_bytes - session_bytes, tokens * self.token_bytes)
        checkpoints = max(MIN_CHECKPOINTS, min(checkpoint_bytes // slot_bytes, num_pages))
        sessions = (spare_bytes - checkpoints * slot_bytes) // session_bytes
        return StateCapacity(max(1, min(sessions, num_pages, MAX_STATE_SESSIONS)), checkpoints)


@dataclass(frozen=True, slots=True)
class KvDemand:
    context: int | None  # None if the model has no limit
    requires_context: bool = False  # it was asked for, so it is not shortened to fit
    tokens: int | None = None  # the capacity, if it is configured
    threads: int = 1


def plan_cache(costs: KvCosts, demand: KvDemand, budget: KvBudget, available: int, *, on_host: bool) -> KvPlan:
    """``available`` is the memory after loading the weights. Raises InvalidRequest if the demand does not fit."""
    required = (demand.context or 0) if demand.requires_context else 0
    if demand.tokens is not None:
        require_capacity("engine.context_length", required, demand.tokens)
        taken = demand.tokens * costs.token_bytes
        return costs.complete(demand.tokens, budget.spare_bytes(available, taken, on_host=on_host))

    num_bytes, basis = budget.num_bytes(available, on_host=on_host)
    needed = costs.needed_bytes(required or MIN_TOKENS)
    if needed > num_bytes and not budget.was_granted(needed, available):
        problem = f"needs {format_bytes(needed)}, but has only {format_bytes(num_bytes)} ({basis})"
        if required:
            raise context_refused("engine.context_length", required, problem, costs.longest_context(num_bytes))
        raise InvalidRequest(
            "engine.kv_tokens",
            problem=f"a KV cache of at least {MIN_TOKENS} tokens {problem}",
            hint="add memory, use a smaller model, lower cache.memory_bytes or set engine.kv_tokens",
        )
    num_bytes = max(num_bytes, needed)
    tokens = max(count_pages(required) * PAGE, costs.default_tokens(num_bytes, demand.context, demand.threads))
    return costs.complete(tokens, num_bytes - tokens * costs.token_bytes)


def require_capacity(field: str, context: int, kv_tokens: int) -> None:
    """Raise InvalidRequest if a configured capacity cannot hold a context that was asked for."""
    capacity = kv_tokens // PAGE * PAGE
    if capacity < context:
        raise InvalidRequest(
            field,
            problem=f"a context of {context} tokens exceeds the {capacity} that engine.kv_tokens allows",
            hint=f"shorten it, or set engine.kv_tokens to at least {count_pages(context) * PAGE}",
        )


def context_refused(field: str, context: int, shortage: str, longest: int) -> InvalidRequest:
    """``shortage`` says what the cache needs and has."""
    hint = "raise the verifier's engine.kv_memory_fraction, add memory, or use a smaller model"
    if longest:
        hint = f"use {field} {round_down_context(longest, context)}, {hint}"  # free memory varies between starts
    problem = f"the KV cache for {context} tokens {shortage}, which holds {longest} tokens"
    return InvalidRequest(field, problem=problem, hint=hint)
