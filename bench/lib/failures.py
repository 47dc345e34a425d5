"""Lets a long run go on after one of its measurements has failed."""

import traceback
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def continuing(name: str, failures: list[str]) -> Iterator[None]:
    """Report and record an error in the block, so that the other measurements still run."""
    try:
        yield
    except Exception as error:  # noqa: BLE001
        traceback.print_exc()
        reason = str(error).partition("\n")[0]
        print(f"FAILED: {name}: {type(error).__name__}: {reason}", flush=True)
        failures.append(name)
