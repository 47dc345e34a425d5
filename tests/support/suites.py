"""The plugin behind ``pytest --suite``: the tests that slow.txt lists are slow, and all others are fast."""

from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
_LINES = (ROOT / "tests/slow.txt").read_text().splitlines()
SLOW = frozenset(line for line in _LINES if line and not line.startswith("#"))


def is_slow(test_id: str) -> bool:
    function = test_id.partition("[")[0]
    file = function.partition("::")[0]
    return file in SLOW or function in SLOW


class Suite:
    def __init__(self, *, slow: bool) -> None:
        self._slow = slow
        self._unneeded_files = set() if slow else {ROOT / entry for entry in SLOW}

    def pytest_ignore_collect(self, collection_path: Path) -> bool | None:
        """Spare each pytest process the import of files that are slow throughout."""
        return True if collection_path in self._unneeded_files else None

    @pytest.hookimpl(wrapper=True)  # before conftest.py groups and orders the tests
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]):
        config.hook.pytest_deselected(items=[item for item in items if is_slow(item.nodeid) != self._slow])
        items[:] = [item for item in items if is_slow(item.nodeid) == self._slow]
        return (yield)
