"""The results of checks of third-party clients, and their table."""

from collections.abc import Sequence
from dataclasses import dataclass

MAX_ERROR_CHARS = 160
"""The table truncates errors to this length. The client's full output is printed above the table."""


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The outcome of one check of a client."""

    client: str
    version: str
    check: str
    error: str = ""
    skipped: bool = False

    def __str__(self) -> str:
        if self.error:
            outcome = f"FAILED: {' '.join(self.error.split())[:MAX_ERROR_CHARS]}"
        else:
            outcome = "skipped" if self.skipped else "works"
        return f"{self.client:30}{self.version:10}{self.check.replace('_', ' '):36}{outcome}"


def print_table(title: str, results: Sequence[CheckResult]) -> None:
    print(f"\n{title}\n{'client':30}{'version':10}{'check':36}result", *results, sep="\n")
