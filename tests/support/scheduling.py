"""Divides the tests into groups, each of which pytest-xdist runs on one worker, and puts the groups in order."""

from collections import defaultdict

import pytest

_SHARED_CLUSTERS = ("demo_cluster", "fake_cluster", "lockstep_cluster")
_SLOW_MARKERS = {"e2e", "chaos", "model"}
_SLOW_UNTIL = 0.6  # the fraction of the queue in which slow groups start


def in_groups(items: list[pytest.Item]) -> list[pytest.Item]:
    """Mark each test with its group, and return the tests in the order of the workers' queue.

    The long groups of the shared clusters come first. Other slow groups mostly wait, so they alternate with
    groups that compute. Only quick groups come last, so that all workers finish at about the same time.
    """
    groups = defaultdict(list)
    for item in items:
        name = _shared_cluster(item) or f"{item.path.parent.name}.{item.path.stem}"
        item.add_marker(pytest.mark.xdist_group(name))
        groups[name].append(item)
    positions = dict.fromkeys(_SHARED_CLUSTERS, -1.0)
    for is_slow, end in ((True, _SLOW_UNTIL), (False, 1.0)):
        names = [name for name, group in groups.items() if name not in positions and _is_slow(group) == is_slow]
        positions |= {name: end * index / len(names) for index, name in enumerate(names)}
    return [item for name in sorted(groups, key=positions.get) for item in groups[name]]


def _shared_cluster(item: pytest.Item) -> str | None:
    return next((name for name in _SHARED_CLUSTERS if name in item.fixturenames), None)


def _is_slow(group: list[pytest.Item]) -> bool:
    return any(mark.name in _SLOW_MARKERS for item in group for mark in item.iter_markers())
