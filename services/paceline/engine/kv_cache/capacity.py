"""Sizes the KV cache from available memory."""

from __future__ import annotations

from dataclasses import dataclass

from paceline.engine.kv_cache.sizes import PAGE
from paceline.types.errors import InvalidRequest

MAX_TOKENS = 65536  # every page is touched eventually, so without a cap a small model would fill the machine
MIN_TOKENS = 256
HOST_FRACTION = 0.5  # the rest is for activations and other processes
DEVICE_FRACTION = 0.8


@dataclass(frozen=True, slots=True)
class KvBudget:
    """The part of the available memory that a KV cache may take."""

    fraction: float | None = None  # None uses HOST_FRACTION or DEVICE_FRACTION
    max_bytes: int | None = None
    host_reserved_bytes: int = 0  # memory that this process will fill later, such as its prefix cache

    def tokens(self, available: int, *, token_bytes: int, context: int | None, on_host: bool) -> int:
        """Return the capacity, given the bytes available after loading the weights. Raises if too few tokens fit."""
        reserved = self.host_reserved_bytes if on_host else 0
        fraction = self.fraction or default_fraction(on_host=on_host)
        budget = int(max(0, available - reserved) * fraction)
        basis = f"{fraction:.0%} of {format_bytes(available)} available less {format_bytes(reserved)} for other caches"
        if self.max_bytes is not None and self.max_bytes < budget:
            budget, basis = self.max_bytes, "engine.kv_max_bytes"
        tokens = min(MAX_TOKENS, budget // token_bytes // PAGE * PAGE)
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


def default_fraction(*, on_host: bool) -> float:
    return HOST_FRACTION if on_host else DEVICE_FRACTION


def format_bytes(count: float) -> str:
    return f"{count / 2**30:.2f} GiB" if count >= 2**30 else f"{count / 2**20:.1f} MiB"
