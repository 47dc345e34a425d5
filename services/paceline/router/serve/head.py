"""Starts Ray's head node without the processes that the router does not use.

``ray.init`` has no option to omit the autoscaler (there is only one node), the API server (the dashboard and usage
reports are off) or the log monitor (also off). Together they take a quarter of Ray's start-up time and 280 MB.
The node's agent cannot be omitted, but runs as in an installation without the dashboard, which spares its imports.
Import this module only inside a ``RayEnvironment``.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

from ray._private import node as ray_node
from ray._private import utils as ray_utils
from ray.serve._private import client as serve_client

node: Any = ray_node  # untyped, because its Node class is replaced below
utils: Any = ray_utils


class _MinimalNode(node.Node):  # type: ignore[misc]
    """If Ray renames these private methods, the processes simply start again."""

    def start_monitor(self) -> None: ...  # the autoscaler

    def start_log_monitor(self) -> None: ...

    def start_api_server(self, **options: Any) -> None: ...


def poll_serve_every(interval_s: float) -> None:
    """Serve's client checks only once a second whether an application is running, and has no option for that."""
    vars(serve_client)["CLIENT_POLLING_INTERVAL_S"] = interval_s


@contextlib.contextmanager
def minimal_head() -> Iterator[None]:
    originals = node.Node, utils.get_dashboard_dependency_error
    node.Node = _MinimalNode
    utils.get_dashboard_dependency_error = lambda: ImportError("the dashboard is off")
    try:
        yield
    finally:
        node.Node, utils.get_dashboard_dependency_error = originals
