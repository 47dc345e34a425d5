"""Containers without Docker: each is a process, with its own command line, environment, files and address.

What an image and a network would give it is put in by rewriting: mount paths, names of services, and 0.0.0.0.
"""

from __future__ import annotations

import base64
import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

import grpc
import httpx
from grpc_health.v1 import health_pb2, health_pb2_grpc
from paceline.local.spec import SHIPPED

from tests import redis_servers
from tests.deploy.helm import Object
from tests.waiting import PATIENCE_S

CACHES = ("HOME", "HF_HOME", "PACELINE_HOME")  # stay this machine's: models and kernels are there already
Find = Callable[[str, str], Object]
"""An object by kind and name."""


class Pod:
    """Args: hosts: addresses by name."""

    def __init__(self, folder: Path, address: str, hosts: Mapping[str, str]) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.folder, self.address = folder, address
        self.process: subprocess.Popen[bytes] | None = None
        self._hosts = hosts
        self._places = {"0.0.0.0": address, "/opt/paceline/drafters": str(SHIPPED["demo"].parent)}

    def start(self, command: list[str], environment: Mapping[str, str]) -> subprocess.Popen[bytes]:
        name, *arguments = map(self._here, command)
        program = redis_servers.program() if name == "valkey-server" else str(Path(sys.executable).with_name(name))
        own = {name: self._here(value) for name, value in environment.items() if name not in CACHES}
        with (self.folder / "log").open("ab") as log:
            self.process = subprocess.Popen(
                [program, *arguments], env=os.environ | own, cwd=self.folder, stdout=log, stderr=log, process_group=0
            )
        return self.process

    def run(self, spec: Object, container: Object, find: Find, **more: str) -> subprocess.Popen[bytes]:
        """Start a container of a pod's spec."""
        for mount in container.get("volumeMounts", ()):
            if mount["mountPath"] not in {"/tmp", "/dev/shm"}:
                self._places[mount["mountPath"] + "/"] = f"{self.folder}/{mount['name']}/"
        for volume in spec.get("volumes", ()):
            self._mount(volume, find)
        environment = dict(more)

        def expand(text: str) -> str:
            return re.sub(r"\$\((\w+)\)", lambda name: environment[name[1]], text)

        for each in container.get("env", ()):
            match each:
                case {"valueFrom": {"secretKeyRef": secret}}:
                    value = _files(find("Secret", secret["name"]))[secret["key"]]
                case {"valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}}:
                    value = self.address
                case {"valueFrom": {"resourceFieldRef": {"resource": "requests.cpu"}}}:
                    value = container["resources"]["requests"]["cpu"]
                case _:
                    value = expand(each["value"])
            environment[each["name"]] = value
        return self.start(list(map(expand, container["command"])), environment)

    def probe(self, probe: Object) -> bool:
        """As a kubelet does."""
        if page := probe.get("httpGet"):
            with suppress(httpx.TransportError):
                return httpx.get(f"http://{self.address}:{page['port']}{page['path']}", trust_env=False).is_success
            return False
        asked = probe["grpc"]
        with grpc.insecure_channel(f"{self.address}:{asked['port']}", [("grpc.enable_http_proxy", 0)]) as channel:
            try:
                request = health_pb2.HealthCheckRequest(service=asked.get("service", ""))
                answer = health_pb2_grpc.HealthStub(channel).Check(request, timeout=probe["timeoutSeconds"])
            except grpc.RpcError:
                return False
        return bool(answer.status == health_pb2.HealthCheckResponse.SERVING)

    def stop(self, grace_s: float = PATIENCE_S) -> None:
        """SIGTERM, and SIGKILL after the grace."""
        if self.process is not None and self.process.poll() is None:
            self.process.terminate()
            with suppress(subprocess.TimeoutExpired):
                self.process.wait(grace_s)
            with suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()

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
            files = _files(find("Secret", secret["secretName"]))
            files = {item["path"]: files[item["key"]] for item in secret.get("items", ())} or files
        (folder := self.folder / volume["name"]).mkdir(exist_ok=True)
        for name, text in files.items():
            (folder / name).unlink(missing_ok=True)
            (folder / name).write_text(text if secret else self._here(text))
            (folder / name).chmod(secret.get("defaultMode", 0o644))

    def _here(self, text: str) -> str:
        text = re.sub("|".join(map(re.escape, self._places)), lambda found: self._places[found[0]], text)
        return re.sub(r"[\w-]+(?=:\d)", lambda name: self._hosts.get(name[0], name[0]), text)


def _files(secret: Object) -> dict[str, str]:
    return {name: base64.b64decode(value).decode() for name, value in secret["data"].items()}


def secret_of(name: str, folder: Path) -> Object:
    """With a folder's files."""
    data = {path.name: base64.b64encode(path.read_bytes()).decode() for path in folder.iterdir()}
    return {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "data": data}
