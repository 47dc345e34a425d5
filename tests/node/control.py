"""Starts, enters and stops the node."""

import fcntl
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from unittest import mock

import psutil

from tests.node.layout import ROOT, SEARCH_PATH, Layout
from tests.node.requirements import obstacle
from tests.support.waiting import FOREVER_S, until_blocking


class NodeError(Exception):
    """The node cannot run, or did not start."""


@dataclass(frozen=True, slots=True)
class Node:
    layout: Layout
    init_pid: int

    def load_images(self, oci_layout: Path) -> None:
        with subprocess.Popen(["tar", "--create", f"--directory={oci_layout}", "."], stdout=subprocess.PIPE) as tar:
            self._ctr("images", "import", "-", stdin=tar.stdout)

    def signal_container(self, container_id: str, number: signal.Signals) -> None:
        """Signal a container's first process, which SIGKILL and SIGSTOP would not reach from inside."""
        self._ctr("tasks", "kill", f"--signal={number.name}", container_id.removeprefix("containerd://"))

    def _ctr(self, *arguments: str, stdin: object = None) -> str:
        command = ["nsenter", f"--target={self.init_pid}", "--mount", "ctr", "--namespace=k8s.io", *arguments]
        return subprocess.check_output(command, stdin=stdin, text=True, timeout=FOREVER_S)


def _keeper_of(layout: Layout) -> psutil.Process | None:
    try:
        with layout.lock.open() as lock:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return psutil.Process(int(pid)) if (pid := layout.lock.read_text()) else None
    except FileNotFoundError:
        pass
    return None


@contextmanager
def _started(layout: Layout) -> Iterator[None]:
    if reason := obstacle(layout):
        raise NodeError(f"This machine cannot run the Kubernetes node: {reason}.")
    layout.ready.unlink(missing_ok=True)
    command = [sys.executable, "-m", "tests.node.keeper", str(layout.ip_version)]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, (ROOT / "services", ROOT)))}
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, start_new_session=True) as keeper:
        until_blocking(lambda: layout.ready.exists() or keeper.poll() is not None, "the node")
        if keeper.returncode is not None:
            raise NodeError("The Kubernetes node did not start; its error is above.")
        yield


@contextmanager
def _in_network_of(pid: int) -> Iterator[None]:
    """Move this thread, and so the threads and processes that it starts."""
    with Path("/proc/thread-self/ns/net").open() as own, Path(f"/proc/{pid}/ns/net").open() as other:
        os.setns(other)
        try:
            yield
        finally:
            os.setns(own)


@contextmanager
def on_node(ip_version: int = 4) -> Iterator[Node]:
    """Run the block in the node's network, with kubectl and Helm set up for it. Raises NodeError.

    A node that is already up stays up. Otherwise one is started for the block.
    """
    layout = Layout(ip_version)
    variables = {"PATH": f"{SEARCH_PATH}:{os.environ['PATH']}", "KUBECONFIG": str(layout.kubeconfig), "no_proxy": "*"}
    with ExitStack() as stack:
        stack.enter_context(mock.patch.dict(os.environ, variables))
        until_blocking(lambda: layout.ready.exists() or not _keeper_of(layout), "another node to start or stop")
        if not _keeper_of(layout):
            stack.enter_context(_started(layout))
        (unshare,) = _keeper_of(layout).children()
        (init,) = unshare.children()
        stack.enter_context(_in_network_of(init.pid))
        yield Node(layout, init.pid)
