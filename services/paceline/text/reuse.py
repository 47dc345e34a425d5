"""Lets the parts of a starting worker share a parsed tokenizer. Each parse takes up to a second, and 100 MB."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import wraps
from typing import Any, Concatenate

from paceline.text.generation_config import GENERATION_FILE

_Files = Mapping[str, bytes]

_scopes: list[dict[object, Any]] = []  # the results of each open block


@contextmanager
def reusing_tokenizers() -> Iterator[None]:
    """Within the block, a ``reusable`` function runs once for each tokenizer, whichever thread calls it."""
    _scopes.append({})
    try:
        yield
    finally:
        _scopes.pop()


def reusable[**P, T](function: Callable[Concatenate[_Files, P], T]) -> Callable[Concatenate[_Files, P], T]:
    """Mark a pure function of a tokenizer's files that does not read the generation config."""

    @wraps(function)
    def call(files: _Files, /, *args: P.args, **kwargs: P.kwargs) -> T:
        results: dict[object, T] | None = next(iter(_scopes), None)
        if results is None:
            return function(files, *args, **kwargs)
        contents = frozenset(item for item in files.items() if item[0] != GENERATION_FILE)
        key = function, contents, args, frozenset(kwargs.items())
        if key not in results:
            results[key] = function(files, *args, **kwargs)
        return results[key]

    return call
