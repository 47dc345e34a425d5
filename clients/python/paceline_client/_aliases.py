"""Deprecated SDK names. The SDK may not import server code, so it emits its own warnings."""

from __future__ import annotations

import functools
import warnings
from typing import Any, TypeVar

T = TypeVar("T")

# Class name -> {old field name: current field name}.
ALIASES: dict[str, dict[str, str]] = {
    "Model": {"targets": "verifiers"},
    "RetryPolicy": {"attempts": "max_consecutive_retries", "total_attempts": "max_total_retries"},
}


def with_aliases(cls: type[T]) -> type[T]:
    """Make a dataclass accept its old field names, both as keyword arguments and as attributes."""
    aliases = ALIASES[cls.__name__]
    init = cls.__init__

    def resolve(old: str) -> str:
        warnings.warn(f"{cls.__name__}.{old} is deprecated; use {aliases[old]}", DeprecationWarning, stacklevel=3)
        return aliases[old]

    @functools.wraps(init)
    def init_with_aliases(self: T, *args: Any, **kwargs: Any) -> None:
        # The old name wins over the new one, because dataclasses.replace() always passes the new one as well.
        for old in aliases:
            if old in kwargs:
                kwargs[resolve(old)] = kwargs.pop(old)
        init(self, *args, **kwargs)

    cls.__init__ = init_with_aliases  # type: ignore[assignment,method-assign]
    for name in aliases:
        setattr(cls, name, property(functools.partial(lambda old, self: getattr(self, resolve(old)), name)))
    return cls
