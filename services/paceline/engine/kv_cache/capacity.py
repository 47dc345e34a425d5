"""Sizes the KV cache from available memory."""

from __future__ import annotations

from dataclasses import dataclass

from paceline.engine.kv_cache.sizes import PAGE
from paceline.engine.kv_cache.states import StateCapacity
from paceline.types.errors import InvalidRequest

MAX_TOKENS = 65536  # every page is touched eventually, so without a cap a small model would fill the machine
THREADS_PER_MAX_TOKENS = 16  # a larger team serves more requests at once, and gets a multiple of the cap
MIN_TOKENS = 256
HOST_FRACTION = 0.5  # the rest is for activations and other processes
DEVICE_FRACTION = 0.8
KV_SHARE = 0.5  # of the budget, at most, if recurrent states need the rest
MAX_STATE_SESSIONS = 256
MIN_CHECKPOINTS = 4  # as many as one step can write for a session


@dataclass(frozen=True, slots=True)
class KvBudget:
    """The part of the available memory that a KV cache may take."""

    fraction: float | None = None  # None uses HOST_FRACTION or DEVICE_FRACTION
    max_bytes: int | None = None
    host_reserved_bytes: int = 0  # memory that this process will fill later, such as its prefix cache

    def num_bytes(self, available: int, *, on_host: bool) -> tuple[int, str]:
        """Return the budget and how it comes about, given the bytes available after loading the weights."""
        reserved = self.host_reserved_bytes if on_host else 0
        fraction = self.fraction or default_fraction(on_host=on_host)
        budget = int(max(0, available - reserved) * fraction)
        if self.max_bytes is not None and self.max_bytes < budget:
            return self.max_bytes, "engine.kv_max_bytes"
        basis = f"{fraction:.0%} of {format_bytes(available)} available less {format_bytes(reserved)} for other caches"
        return budget, basis

    def tokens(
        self,
        available: int,
        *,
        token_bytes: int,
        context: int | None,
        on_host: bool,
        has_states: bool = False,
        threads: int = 1,
    ) -> int:
        """Return the capacity. Raises InvalidRequest if too few tokens fit."""
        budget, basis = self.num_bytes(available, on_host=on_host)
        if has_states:
            budget, basis = int(budget * KV_SHARE), f"{KV_SHARE:.0%} (recurrent states need the rest) of {basis}"
        tokens = min(_max_tokens(context, threads), budget // token_bytes // PAGE * PAGE)
        if tokens < MIN_TOKENS:
            raise InvalidRequest(
                "engine.kv_tokens",
                expected=f"{format_bytes(MIN_TOKENS * token_bytes)} for a KV cache of at least {MIN_TOKENS} tokens",
                got=format_bytes(budget),
                hint=f"that is {basis}; add memory, use a smaller model, lower cache.memory_bytes "
                "or set engine.kv_tokens",
            )
        if context is None or tokens < context:
            # Capacity now limits the context length. Replicas must agree on that to take over each other's sessions,
            # although their free memory differs slightly.
            return 1 << (tokens.bit_length() - 1)
        return tokens


def _max_tokens(context: int | None, threads: int) -> int:
    if context is None or context > MAX_TOKENS:  # the cap limits the context, on which unequal machines must agree
        return MAX_TOKENS
    return MAX_TOKENS * max(1, threads // THREADS_PER_MAX_TOKENS)


def state_capacity(
    spare_bytes: int, *, kv_tokens: int, kv_bytes: int, session_bytes: int, slot_bytes: int
) -> StateCapacity:
    """Divide what the KV cache leaves of the budget. One session and a few checkpoints are always allowed.

    Like pages, all checkpoints are touched eventually, so they get no more memory than the KV cache.
    """
    num_pages = kv_tokens // PAGE
    checkpoints = max(MIN_CHECKPOINTS, min(min(spare_bytes // 3, kv_bytes) // slot_bytes, num_pages))
    sessions = (spare_bytes - checkpoints * slot_bytes) // session_bytes
    return StateCapacity(max(1, min(sessions, num_pages, MAX_STATE_SESSIONS)), checkpoints)


def default_fraction(*, on_host: bool) -> float:
    return HOST_FRACTION if on_host else DEVICE_FRACTION


def format_bytes(count: float) -> str:
    return f"{count / 2**30:.2f} GiB" if count >= 2**30 else f"{count / 2**20:.1f} MiB"
