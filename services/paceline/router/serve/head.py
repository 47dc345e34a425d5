"""Starts Ray's head node without the processes that the router does not use.

``ray.init`` has no option to omit the autoscaler (there is only one node), the API server (the dashboard and usage
reports are off) or the log monitor (also off). Together they take a quarter of Ray's start-up time and 280 MB.
Import this module only inside a ``RayEnvironment``.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

from ray._private import node as ray_node

node: Any = ray_node  # untyped, because its Node class is replaced below


class _MinimalNode(node.Node):  # type: ignore[misc]
    """If Ray renames these private methods, the processes simply start again."""

    def start_monitor(self) -> None: ...  # the autoscaler

    def start_log_monitor(self) -> None: ...

    def start_api_server(self, **options: Any) -> None: ...


@contextlib.contextmanager
def minimal_head() -> Iterator[None]:
    original = node.Node
    node.Node = _MinimalNode
    try:
        yield
    finally:
        node.Node = original
