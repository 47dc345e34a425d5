"""Installs, upgrades and uninstalls the chart with the README's values."""

import base64
import json
import re
import secrets
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

from tests.acceptance.kubernetes.cluster import Cluster, Pod, wait_for
from tests.acceptance.kubernetes.load import Clients
from tests.deploy.helm import CHART, ROOT, Object, ToolError

NAME = "paceline"
TIMEOUT = "--timeout=15m"
README_VALUES: Object = yaml.safe_load(re.findall(r"(?s)```yaml\n(.*?)```", (ROOT / "README.md").read_text())[0])
SMALL_REQUESTS = {"requests": {"cpu": "50m", "memory": "256Mi"}}
SUBSTITUTIONS = {"router.scaling.replicas": 2, "router.resources": SMALL_REQUESTS, "pool.resources": SMALL_REQUESTS}
"""With these requests, eight verifiers fit a node of two cores. The limits stay as they are."""

Settings = dict[str, Any]
"""Values by their dotted paths."""


@dataclass(frozen=True, slots=True)
class Version:
    chart: Path
    repository: str


class Release:
    def __init__(self, cluster: Cluster, repository: str, previous: Version | None) -> None:
        self.cluster, self.previous = cluster, previous
        self.current = Version(CHART, repository)
        self.clients = Clients(cluster, repository)
        self._settings: Settings | None = None
        self._revisions: Settings = {}

    def use(self, settings: Settings, version: Version | None = None, values: Object = README_VALUES) -> None:
        """Install the chart, unless the last case left it with the same settings."""
        print(f"values: {', '.join(f'{path}={json.dumps(value)}' for path, value in settings.items())}", flush=True)
        if settings != self._settings or version:
            self.remove()
            self.upgrade(settings, version=version, values=values)

    def upgrade(
        self, settings: Settings, *, version: Version | None = None, values: Object = README_VALUES, wait: bool = True
    ) -> None:
        """With ``wait``, return when a model is served and the old pods have ended."""
        version = version or self.current
        self._settings = settings
        given = SUBSTITUTIONS | {"image.repository": version.repository} | self._revisions | settings
        options = [f"--set-json={path}={json.dumps(value)}" for path, value in given.items()]
        options += ["--values=-", TIMEOUT, *(["--wait"] if wait else [])]
        self.cluster.helm("upgrade", "--install", NAME, version.chart, *options, stdin=json.dumps(values))
        self.clients.api_key = self._secret("api-key")
        if wait:
            self.settle()

    def roll_out(self, *sections: str) -> None:
        """Upgrade with a change that replaces every pod of the sections `router` or `pool`."""
        self._revisions |= {f"{name}.podAnnotations.revision": str(time.time()) for name in sections}
        self.upgrade(self._settings)

    def settle(self) -> None:
        """Wait until every pod is ready and the routers serve a model."""
        self.cluster.kubectl("rollout", "status", "deployments,statefulsets", TIMEOUT)
        wait_for(lambda: not any(pod.is_terminating for pod in self.cluster.pods("router")), "old routers to end")
        self._wait_for_routers("/readyz", self.clients.api_key)

    def add_key(self, **limits: int) -> str:
        """Add the key of a new tenant to the Secret, and return it when every router accepts it."""
        key = f"pk-{secrets.token_hex(12)}"
        entry = f"{key}: {json.dumps({'tenant': f'tenant-{key[-6:]}'} | limits)}\n"
        self._write_keys(self._secret("api-keys.yaml") + entry)
        for pod in self.cluster.pods("router"):  # a change to a pod makes the kubelet refresh its volumes
            self.cluster.kubectl("annotate", "pod", pod.name, f"keys={key[-6:]}", "--overwrite")
        self._wait_for_routers("/v1/models", key)
        return key

    def revoke_key(self, key: str) -> None:
        """Return when no router accepts the key."""
        self._write_keys(re.sub(rf"(?m)^{key}: .*\n", "", self._secret("api-keys.yaml")))
        self._wait_for_routers("/v1/models", key, status=401)

    def valkey(self, component: str, *arguments: str) -> str:
        """Run valkey-cli in the pod of the cache (`redis`) or of the `state`."""
        password = self._secret(f"{component}-password")
        (pod,) = self.cluster.ready_pods(component)
        return self.cluster.execute(pod.name, "valkey-cli", "-h", pod.address, "-a", password, *arguments)

    def valkey_counter(self, component: str, name: str) -> int:
        return int(re.findall(rf"(?m)^{name}:(\d+)", self.valkey(component, "info"))[0])

    def num_sessions(self, verifier: Pod) -> float:
        options = {"hosts": [verifier.address], "port": 9001, "path": "/metrics", "key": self._secret("metrics-token")}
        (record,) = self.clients.run("get", **options)
        return sum(map(float, re.findall(r"(?m)^paceline_sessions(?:{.*})? (\S+)", record["body"])))

    def uninstall(self) -> None:
        self._settings = None
        self.cluster.helm("uninstall", NAME, "--wait", "--ignore-not-found", TIMEOUT)

    def remove(self) -> None:
        """Uninstall without waiting for a drain, and delete the stored state."""
        self._settings = None
        self.cluster.helm("uninstall", NAME, "--ignore-not-found", "--cascade=foreground")
        for kinds in ("replicasets", "pods", "persistentvolumeclaims,leases"):
            self.cluster.kubectl("delete", kinds, "--selector=check!=own", "--grace-period=1")

    def _secret(self, name: str) -> str:
        return base64.b64decode(self.cluster.get("secret", NAME)["data"][name]).decode()

    def _write_keys(self, text: str) -> None:
        patch = json.dumps({"stringData": {"api-keys.yaml": text}})
        self.cluster.kubectl("patch", "secret", NAME, "--patch-file=/dev/stdin", stdin=patch)

    def _wait_for_routers(self, path: str, key: str, status: int = 200) -> None:
        def all_answer() -> bool:
            hosts = [pod.address for pod in self.cluster.ready_pods("router")]
            with suppress(ToolError):
                return {record["status"] for record in self.clients.run("get", hosts=hosts, path=path, key=key)} == {
                    status
                }
            return False

        wait_for(all_answer, f"status {status} for {path} from every router")
