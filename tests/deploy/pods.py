"""Containers without Docker: each is a process with its own command line, environment, files and address.

Mount paths, service names and wildcard addresses are rewritten to stand in for the image and the network.
"""

import base64
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

import grpc
import httpx
from grpc_health.v1 import health_pb2, health_pb2_grpc
from paceline.common.runtime.machine.ports import authority, bracketed
from paceline.local.spec import SHIPPED

from tests.deploy.helm import Object
from tests.support import redis_servers
from tests.support.waiting import PATIENCE_S

CACHE_VARIABLES = ("HOME", "HF_HOME", "PACELINE_HOME")  # not overridden, to reuse this machine's models and kernels
Find = Callable[[str, str], Object]
"""Looks up a Kubernetes object by kind and name."""


class Pod:
    """A pod whose containers run as processes, one at a time. ``hosts`` maps host names to addresses."""

    inherited_variables: tuple[str, ...] = CACHE_VARIABLES

    def __init__(self, folder: Path, address: str, hosts: Mapping[str, str]) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.folder, self.address = folder, address
        self.process: subprocess.Popen[bytes] | None = None
        self._hosts = hosts
        self._rewrites = {
            "0.0.0.0": "127.0.0.1" if ":" in address else address,  # an IPv6-only pod has no other IPv4 address
            "'::'": f"'{address}'",
            "/opt/paceline/drafters": str(SHIPPED["demo"].parent),
        }

    def start(self, command: list[str], environment: Mapping[str, str]) -> subprocess.Popen[bytes]:
        name, *arguments = map(self._rewrite, command)
        program = redis_servers.program() if name == "valkey-server" else name
        path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
        own = environment.keys() - set(self.inherited_variables)
        overrides = {name: self._rewrite(environment[name]) for name in own}
        return self._spawn([program, *arguments], os.environ | overrides | {"PATH": path})

    def bind(self, source: Path, target: str) -> None:
        """Stand in for a read-only bind mount of a folder of text files."""
        (copy := self.folder / source.name).mkdir()
        self._rewrites[f"{target}/"] = f"{copy}/"
        for file in source.iterdir():
            (copy / file.name).write_text(self._rewrite(file.read_text()))

    def _spawn(self, command: list[str], environment: Mapping[str, str]) -> subprocess.Popen[bytes]:
        with (self.folder / "log").open("ab") as log:
            self.process = subprocess.Popen(
                command, env=environment, cwd=self.folder, stdout=log, stderr=log, process_group=0
            )
        return self.process

    def run(self, spec: Object, container: Object, find: Find, **extra_env: str) -> subprocess.Popen[bytes]:
        """Start one container of a pod spec."""
        for mount in container.get("volumeMounts", ()):
            if mount["mountPath"] not in {"/tmp", "/dev/shm"}:
                self._rewrites[mount["mountPath"] + "/"] = f"{self.folder}/{mount['name']}/"
        for volume in spec.get("volumes", ()):
            self._mount(volume, find)
        command, environment = self._resolve(container, find)
        return self.start(command, extra_env | environment)

    def _resolve(self, container: Object, find: Find) -> tuple[list[str], dict[str, str]]:
        """Return a container's command and environment, with their references filled in."""
        environment: dict[str, str] = {}

        def expand(text: str) -> str:
            return re.sub(r"\$\((\w+)\)", lambda name: environment[name[1]], text)

        for variable in container.get("env", ()):
            match variable:
                case {"valueFrom": {"secretKeyRef": secret}}:
                    value = secret_files(find("Secret", secret["name"]))[secret["key"]]
                case {"valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}}:
                    value = self.address
                case {"valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}:
                    value = self.folder.name
                case {"valueFrom": {"resourceFieldRef": {"resource": "requests.cpu"}}}:
                    value = container["resources"]["requests"]["cpu"]
                case _:
                    value = expand(variable["value"])
            environment[variable["name"]] = value
        return list(map(expand, container["command"])), environment

    def probe(self, probe: Object) -> bool:
        """Run a TCP, HTTP or gRPC probe as a kubelet does."""
        if tcp_socket := probe.get("tcpSocket"):
            with suppress(OSError), socket.create_connection((self.address, tcp_socket["port"]), PATIENCE_S):
                return True
            return False
        if http_get := probe.get("httpGet"):
            with suppress(httpx.TransportError):
                return httpx.get(
                    f"http://{authority(self.address, http_get['port'])}{http_get['path']}", trust_env=False
                ).is_success
            return False
        grpc_probe = probe["grpc"]
        with grpc.insecure_channel(
            authority(self.address, grpc_probe["port"]), [("grpc.enable_http_proxy", 0)]
        ) as channel:
            try:
                request = health_pb2.HealthCheckRequest(service=grpc_probe.get("service", ""))
                response = health_pb2_grpc.HealthStub(channel).Check(request, timeout=probe["timeoutSeconds"])
            except grpc.RpcError:
                return False
        return bool(response.status == health_pb2.HealthCheckResponse.SERVING)

    def stop(self, grace_s: float = PATIENCE_S) -> None:
        """Send SIGTERM, then SIGKILL after the grace period."""
        if self.process is not None and self.process.poll() is None:
            self._terminate(self.process)
            with suppress(subprocess.TimeoutExpired):
                self.process.wait(grace_s)
            with suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()

    def _terminate(self, process: subprocess.Popen[bytes]) -> None:
        process.terminate()

    def assert_running(self) -> None:
        assert self.process is not None
        assert self.process.poll() is None, self.log

    @property
    def log(self) -> str:
        return (self.folder / "log").read_text()

    def _mount(self, volume: Object, find: Find) -> None:
        files, secret = {}, volume.get("secret", {})
        if "configMap" in volume:
            files = find("ConfigMap", volume["configMap"]["name"])["data"]
        elif secret:
            files = secret_files(find("Secret", secret["secretName"]))
            files = {item["path"]: files[item["key"]] for item in secret.get("items", ())} or files
        (folder := self.folder / volume["name"]).mkdir(exist_ok=True)
        for name, text in files.items():
            (folder / name).unlink(missing_ok=True)
            (folder / name).write_text(text if secret else self._rewrite(text))
            (folder / name).chmod(secret.get("defaultMode", 0o644))

    def _rewrite(self, text: str) -> str:
        text = re.sub("|".join(map(re.escape, self._rewrites)), lambda match: self._rewrites[match[0]], text)
        return re.sub(r"[\w-]+(?=:\d)", lambda name: bracketed(self._hosts.get(name[0], name[0])), text)


def secret_files(secret: Object) -> dict[str, str]:
    return {name: base64.b64decode(value).decode() for name, value in secret["data"].items()}


def secret_of(name: str, folder: Path) -> Object:
    """Return a Secret that contains a folder's files."""
    data = {path.name: base64.b64encode(path.read_bytes()).decode() for path in folder.iterdir()}
    return {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "data": data}
