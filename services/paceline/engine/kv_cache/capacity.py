"""The limits on the size of a KV cache. ``plan`` divides it."""

from dataclasses import dataclass

MAX_TOKENS = 65536  # every page is touched eventually, so without a cap a small model would fill the machine
THREADS_PER_MAX_TOKENS = 16  # a larger team serves more requests at once, and gets a multiple of the cap
MIN_TOKENS = 256
HOST_FRACTION = 0.5  # the rest is for activations and other processes
DEVICE_FRACTION = 0.8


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
        basis = f"{fraction:.0%} of {format_bytes(available)} available, less {format_bytes(reserved)} for other caches"
        return budget, basis

    def spare_bytes(self, available: int, taken: int, *, on_host: bool) -> int:
        """Return the budget for windows or states, beside KV pages of a configured size."""
        spare, _ = self.num_bytes(available - taken, on_host=on_host)
        return spare if self.max_bytes is None else min(spare, self.max_bytes - taken)

    def was_granted(self, needed: int, available: int) -> bool:
        """Whether ``max_bytes`` has set this much aside.

        ``paceline serve`` has then applied the fraction already. Workers that are loading use memory for a while, so
        applying it again could refuse a context that was accepted.
        """
        return self.max_bytes is not None and needed <= min(self.max_bytes, available - self.host_reserved_bytes)


def round_down_context(tokens: int, context: int | None) -> int:
    """Round a capacity down to a power of two if it limits the context length.

    Replicas must agree on that to take over each other's sessions, although their free memory differs slightly.
    """
    is_limit = context is None or tokens < context
    return 1 << (tokens.bit_length() - 1) if is_limit else tokens


def max_tokens(context: int | None, threads: int) -> int:
    if context is None or context > MAX_TOKENS:  # the cap limits the context, on which unequal machines must agree
        return MAX_TOKENS
    return MAX_TOKENS * max(1, threads // THREADS_PER_MAX_TOKENS)


def default_fraction(*, on_host: bool) -> float:
    return HOST_FRACTION if on_host else DEVICE_FRACTION


def format_bytes(count: float) -> str:
    return f"{count / 2**30:.2f} GiB" if count >= 2**30 else f"{count / 2**20:.1f} MiB"
