"""A dataclass decorator for per-round objects, whose immutability only the type checker enforces."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from dataclasses import dataclass as static_frozen_dataclass
else:
    from dataclasses import dataclass

    def static_frozen_dataclass(*, frozen: bool, slots: bool) -> Any:
        """Make a dataclass that is NOT frozen at run time: ``frozen=True`` only makes it hashable.

        Type checkers see ``dataclass`` and reject assignments. Skipping the run-time check cuts construction time to a
        quarter.
        """
        return dataclass(slots=slots, unsafe_hash=frozen)


__all__ = ["static_frozen_dataclass"]
