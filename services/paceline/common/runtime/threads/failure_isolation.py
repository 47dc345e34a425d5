"""Failure isolation: convert Rust panics to exceptions, and find the failing items of a batch."""

from collections.abc import Callable, Sequence


class _PanicsAsErrors:
    """A class rather than a generator, which costs five times as much on every round."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, traceback: object) -> None:
        if kind is not None and kind.__name__ == "PanicException":  # pyo3 makes a class for each library
            raise RuntimeError(f"Rust panic: {error!r}") from error


_PANICS_AS_ERRORS = _PanicsAsErrors()


def panics_as_errors() -> _PanicsAsErrors:
    """Re-raise a panic from a Rust library as RuntimeError.

    pyo3 panics do not derive from ``Exception``, so ordinary handlers miss them, and one bad text or grammar could stop
    a service or leave a caller without a response.
    """
    return _PANICS_AS_ERRORS


def as_error(caught: BaseException) -> Exception:
    """Return an error or a converted panic, and re-raise anything else. It keeps a ``with`` out of a hot loop."""
    try:
        with panics_as_errors():
            raise caught
    except Exception as error:  # noqa: BLE001
        return error


def isolate_failures[T, R](
    run: Callable[[Sequence[T]], R], items: Sequence[T]
) -> list[tuple[Sequence[T], R | Exception]]:
    """Run all items as one batch; if it raises, bisect until each failing item is alone.

    One failing item among n costs about 2 log n extra runs.

    Args:
        run: An item's result must not depend on the rest of the batch, or on whether it was run before.

    Returns:
        In input order, (items, result) for each successful batch and (one item, exception) for each failure.
    """
    try:
        with panics_as_errors():
            return [(items, run(items))]
    except Exception as error:  # noqa: BLE001  # returned to the caller with the item that caused it
        if len(items) <= 1:
            return [(items, error)]
    half = len(items) // 2
    return [*isolate_failures(run, items[:half]), *isolate_failures(run, items[half:])]
