"""Replaces the private functions of Ray for which it has no setting. This is why its minor version is pinned.

``ray.init`` has no option to omit the autoscaler (there is only one node), the API server (the dashboard and usage
reports are off) or the log monitor (also off). Together they take a quarter of Ray's start-up time and 280 MB.
The raylet insists on agents for the dashboard and for runtime environments, and starts no worker until they have
imported Ray. The router uses neither, so they are replaced by idle processes.
Import this module only inside a ``RayEnvironment``.
"""

import contextlib
import importlib
import signal
import sys
from collections.abc import Iterator
from typing import Any

from ray import _raylet
from ray._private import function_manager
from ray._private import node as ray_node
from ray._private import services as ray_services
from ray._private import utils as ray_utils
from ray.serve._private import client as serve_client

from paceline.common.runtime.programs.reaper import STOP_SIGNALS

node: Any = ray_node  # untyped, because its Node class is replaced below
raylet: Any = _raylet

_IDLE_PROCESS = (sys.executable, "-I", "-S", "-c", "import signal; signal.pause()")
_NO_PORT = -1  # as the dashboard's agent reports where the dashboard is not installed
_AGENT_PORTS = (
    raylet.METRICS_AGENT_PORT_NAME,
    raylet.METRICS_EXPORT_PORT_NAME,
    raylet.DASHBOARD_AGENT_LISTEN_PORT_NAME,
    raylet.RUNTIME_ENV_AGENT_PORT_NAME,
)


class _MinimalNode(node.Node):  # type: ignore[misc]
    def start_monitor(self) -> None: ...  # the autoscaler

    def start_log_monitor(self) -> None: ...

    def start_api_server(self, **options: Any) -> None: ...

    def _kill_process_type(self, process_type: str, **options: Any) -> None:
        super()._kill_process_type(process_type, **options | {"allow_graceful": False})  # SIGTERM is blocked

    def start_raylet(self, *arguments: Any, **options: Any) -> None:
        for name in _AGENT_PORTS:  # the raylet waits for them
            raylet.persist_port(self.get_session_dir_path(), self.node_id, name, _NO_PORT)
        with (
            _replaced(ray_services, "_build_python_executable_command_memory_profileable", lambda *_: _IDLE_PROCESS),
            _replaced(ray_utils, "get_dashboard_dependency_error", lambda: None),  # it imports them all to find out
        ):
            super().start_raylet(*arguments, **options)


def poll_serve_every(interval_s: float) -> None:
    """Serve's client checks only once a second whether an application is running."""
    vars(serve_client)["CLIENT_POLLING_INTERVAL_S"] = interval_s


def skip_disassembly() -> None:
    """Ray disassembles each actor class that it exports, for an identifier that nothing reads."""
    manager: Any = function_manager.FunctionActorManager
    manager.compute_collision_identifier = lambda _self, _exported: b""


def keep_serve_on_loopback() -> None:
    """After a replica's constructor, Serve opens a replica-to-replica port on every interface."""
    replica: Any = importlib.import_module("ray.serve._private.replica")
    add_port = replica.add_port_to_grpc_server
    replica.add_port_to_grpc_server = lambda server, _address: add_port(server, "127.0.0.1:0")


@contextlib.contextmanager
def minimal_head() -> Iterator[None]:
    """Ray's processes also inherit blocked stop signals. They would exit at once, while the host drains replicas.

    Only a replica acts on SIGTERM, by waiting for it in a thread.
    """
    start_process = ray_services.start_ray_process

    def start_without_signals(*arguments: Any, **options: Any) -> Any:
        previous = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
        try:
            return start_process(*arguments, **options)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, previous)

    with (
        _replaced(node, "Node", _MinimalNode),
        _replaced(ray_services, "start_ray_process", start_without_signals),
    ):
        yield


@contextlib.contextmanager
def _replaced(module: object, name: str, value: object) -> Iterator[None]:
    original = getattr(module, name)
    setattr(module, name, value)
    try:
        yield
    finally:
        setattr(module, name, original)
