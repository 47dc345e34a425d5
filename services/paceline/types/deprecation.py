"""Warnings about renamed flags, configuration keys, environment variables and modules."""

import warnings


class PacelineDeprecationWarning(FutureWarning):
    """An old name was used. Python shows a FutureWarning by default, and once per message."""


def warn_renamed(kind: str, old: str, new: str) -> None:
    """Warn that ``old`` still works but is now called ``new``. ``kind`` is, for example, "configuration key"."""
    warnings.warn(f"{kind} {old} is deprecated; use {new}", PacelineDeprecationWarning, stacklevel=1)
