"""Builds frozen dataclasses quickly. Their own constructors call ``object.__setattr__`` for every field."""

from __future__ import annotations

from dataclasses import fields, make_dataclass
from typing import Any, TypeVar, cast

T = TypeVar("T")


def fast_constructor(frozen: type[T]) -> type[T]:
    """Return a constructor for a frozen dataclass with slots. It needs a value for every field.

    It fills in a mutable class with the same slots, and then changes the object's class.
    """

    def freeze(self: Any) -> None:
        self.__class__ = frozen

    names = [field.name for field in fields(cast(Any, frozen))]
    return make_dataclass(frozen.__name__, names, namespace={"__post_init__": freeze}, slots=True, eq=False, repr=False)
