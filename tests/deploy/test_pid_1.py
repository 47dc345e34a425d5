"""SIGTERM ends a container's command while it is still starting, although process 1 has no default action for it."""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

from tests.deploy.helm import tool
from tests.support.kube_api import kubeconfig
from tests.support.waiting import PATIENCE_S

pytestmark = pytest.mark.e2e


@contextmanager
def as_pid_1(*arguments: str, **environment: str) -> Iterator[subprocess.Popen[bytes]]:
    unshare = [tool("unshare"), "--map-root-user", "--pid", "--kill-child"]
    if subprocess.run([*unshare, "true"], check=False).returncode:
        pytest.skip("needs user and process namespaces")
    with subprocess.Popen([*unshare, sys.executable, "-m", *arguments], env=os.environ | environment) as container:
        try:
            yield container
        finally:
            container.kill()


def terminate(container: subprocess.Popen[bytes]) -> int:
    (first_process,) = psutil.Process(container.pid).children()
    first_process.terminate()
    return container.wait(PATIENCE_S)


@pytest.mark.parametrize("service", ["verifier", "draft", "autoscaler"])
def test_a_service_that_does_not_serve_yet(service: str, tmp_path: Path) -> None:
    os.mkfifo(config := tmp_path / "config.yaml")  # opening it waits for the service, which then waits for its content
    with as_pid_1(f"paceline.{service}", f"--config={config}") as container, config.open("w"):
        assert terminate(container) == 128 + signal.SIGTERM


@pytest.mark.parametrize("command", ["paceline.cli.main models fetch demo", "paceline.discovery.rollout --selector=a"])
def test_an_init_container_that_waits_for_a_server(command: str, tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(PATIENCE_S)
        url = f"http://127.0.0.1:{server.getsockname()[1]}"
        hub = {"HF_ENDPOINT": url, "HF_HUB_OFFLINE": "0", "HF_HOME": str(tmp_path), "PACELINE_HOME": str(tmp_path)}
        account = kubeconfig(tmp_path / "kubeconfig", url, "token", "llm")
        with as_pid_1(*command.split(), KUBECONFIG=account, **hub) as container, server.accept()[0]:
            assert terminate(container) == 128 + signal.SIGTERM
