"""What a cycle needs from each kind of drafter that it can train."""

from collections.abc import Callable, Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol


@dataclass(frozen=True, slots=True)
class Trained:
    caches: Collection[Path]  # that it read, which decide its tenants
    measure: Callable[[Path], tuple[float, float]]
    """Returns a drafter's τ on the held-out responses of this cycle and of earlier ones; 0 if there are too few."""


class Training(Protocol):
    """Belongs to one run."""

    @property
    def base(self) -> Path | None:
        """The drafter that serves where no version does. None if a first one is trained."""

    @property
    def draft_model(self) -> str:
        """See ``Origin``."""

    def fits(self, version: Path) -> bool:
        """Whether a version is of this drafter. The cluster may have served another before."""

    def store_traffic(self) -> None:
        """Write the run's cache, and make room for it. Raises TooFewResponses."""

    def train(self, parent: Path | None) -> Trained:
        """Write the run's drafter, resuming an earlier attempt if possible. Raises TooFewResponses."""
