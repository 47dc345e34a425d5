"""Divides a device's free memory among learned versions."""

import gc
from dataclasses import dataclass

from paceline.common.runtime.machine.heap import release_free_memory
from paceline.common.types.errors import Unavailable
from paceline.engine.kv_cache.capacity import default_fraction, format_bytes
from paceline.engine.kv_cache.host_memory import available_bytes
from paceline.engine.kv_cache.sizes import PAGE

MAX_LOADED = 2  # the serving version and a canary
_MIN_TOKENS = 2048  # one session with a full window


@dataclass(frozen=True, slots=True)
class VersionSize:
    device: str
    weight_bytes: int
    token_bytes: int
    max_tokens: int  # the capacity of the drafter that it replaces

    @property
    def min_bytes(self) -> int:
        return self.weight_bytes + int(self._min_tokens * self.token_bytes / cache_fraction(self.device))

    @property
    def _min_tokens(self) -> int:
        return min(_MIN_TOKENS, self.max_tokens)

    def cache_tokens(self, free: int, num_loaded: int) -> int:
        """Return a capacity that leaves as much room for any version still to come. Raises Unavailable."""
        if shortage := self.shortage(free, 1):
            raise Unavailable(shortage)
        share = free // max(1, MAX_LOADED - num_loaded) - self.weight_bytes
        tokens = int(share * cache_fraction(self.device)) // self.token_bytes // PAGE * PAGE
        return min(self.max_tokens, max(self._min_tokens, tokens))

    def shortage(self, free: int, count: int) -> str:
        """Say why ``count`` versions do not fit in ``free`` bytes; empty if they do."""
        if count * self.min_bytes <= free:
            return ""
        return (
            f"a learned version needs {format_bytes(self.min_bytes)} and up to {MAX_LOADED} are loaded, but "
            f"{self.device} has {format_bytes(free)} free; add memory, "
            "or lower engine.kv_tokens or hidden.context_tokens"
        )


def cache_fraction(device: str) -> float:
    return default_fraction(on_host=device == "cpu")


def free_bytes(device: str) -> int:
    if device == "cpu":
        return available_bytes()
    import torch  # noqa: PLC0415  # lookup-only workers do not need it

    return torch.cuda.mem_get_info(torch.device(device))[0]


def return_memory() -> None:
    """Give what unloaded versions held back to the system. Call this on the engine thread."""
    import torch  # noqa: PLC0415  # lookup-only workers do not need it

    gc.collect()  # engines have reference cycles
    release_free_memory()
    torch.cuda.empty_cache()
