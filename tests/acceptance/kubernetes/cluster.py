"""One namespace of a cluster, which the checks reach only through kubectl and Helm."""

import json
import signal
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime

from tests.deploy import helm
from tests.deploy.helm import Object
from tests.node.control import Node
from tests.support.waiting import PATIENCE_S

Bars = dict[str, bool]
POLL_S = 1.0  # each poll starts kubectl


class Skipped(Exception):
    """A case cannot run on this cluster. The message says why."""


def wait_for[T](condition: Callable[[], T], description: str, timeout_s: float = PATIENCE_S) -> T:
    """Return the condition's first true value. Raises TimeoutError."""
    deadline = time.monotonic() + timeout_s
    while not (value := condition()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {timeout_s:g} s for {description}")
        time.sleep(POLL_S)
    return value


@dataclass(frozen=True, slots=True)
class Pod:
    resource: Object

    @property
    def name(self) -> str:
        return self.resource["metadata"]["name"]

    @property
    def address(self) -> str:
        return self.resource["status"]["podIP"]

    @property
    def is_terminating(self) -> bool:
        return "deletionTimestamp" in self.resource["metadata"]

    @property
    def ready_at(self) -> float | None:
        """The Unix time at which it became ready, rounded down, or None if it is not ready."""
        for condition in self.resource["status"].get("conditions", ()):
            if (condition["type"], condition["status"]) == ("Ready", "True") and not self.is_terminating:
                return datetime.fromisoformat(condition["lastTransitionTime"]).timestamp()
        return None

    @property
    def container(self) -> Object:
        """The status of its main container."""
        return self.resource["status"].get("containerStatuses", [{}])[0]

    @property
    def last_exit(self) -> Object:
        return self.container.get("lastState", {}).get("terminated", {})


@dataclass(frozen=True, slots=True)
class Cluster:
    context: str
    namespace: str
    node: Node | None
    """None for a cluster that the user named."""

    def kubectl_command(self, *arguments: str) -> list[str]:
        return [helm.tool("kubectl"), f"--context={self.context}", f"--namespace={self.namespace}", *arguments]

    def kubectl(self, *arguments: str, stdin: str = "") -> str:
        return helm.run(*self.kubectl_command(*arguments), stdin=stdin)

    def helm(self, *arguments: object, stdin: str = "") -> str:
        return helm.run(
            "helm", f"--kube-context={self.context}", f"--namespace={self.namespace}", *arguments, stdin=stdin
        )

    def get(self, *arguments: str) -> Object:
        return json.loads(self.kubectl("get", *arguments, "--output=json"))

    def apply(self, kind: str, name: str, version: str = "v1", **fields: object) -> None:
        metadata = {"name": name, "labels": {"check": "own"}}
        resource = {"apiVersion": version, "kind": kind, "metadata": metadata} | fields
        self.kubectl("apply", "--filename=-", stdin=json.dumps(resource))

    def start_pod(self, name: str, container: Object, volumes: list[Object]) -> None:
        """Start a pod of the checks' own that meets the restricted Pod Security Standard."""
        confined = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}
        user = {"runAsNonRoot": True, "runAsUser": 10001, "fsGroup": 10001}
        spec = {
            "securityContext": user | {"seccompProfile": {"type": "RuntimeDefault"}},
            "terminationGracePeriodSeconds": 0,
            "containers": [{"name": name, "securityContext": confined, "imagePullPolicy": "IfNotPresent"} | container],
            "volumes": volumes,
        }
        self.apply("Pod", name, spec=spec)
        self.kubectl("wait", f"pod/{name}", "--for=condition=Ready", f"--timeout={PATIENCE_S}s")

    def execute(self, pod: str, *command: str) -> str:
        return self.kubectl("exec", pod, "--", *command)

    def copy_to(self, pod: str, folder: str, *tar_arguments: object) -> None:
        with subprocess.Popen(["tar", "--create", *map(str, tar_arguments)], stdout=subprocess.PIPE) as tar:
            extract = "sh", "-c", f"mkdir -p {folder} && tar --extract --directory={folder}"
            subprocess.run(self.kubectl_command("exec", "--stdin", pod, "--", *extract), stdin=tar.stdout, check=True)

    def pods(self, component: str) -> list[Pod]:
        return list(map(Pod, self.get("pods", f"--selector=app.kubernetes.io/component={component}")["items"]))

    def ready_pods(self, component: str) -> list[Pod]:
        return [pod for pod in self.pods(component) if pod.ready_at]

    def delete_pod(self, pod: Pod) -> None:
        """Return when the pod is gone."""
        self.kubectl("delete", "pod", pod.name, f"--timeout={PATIENCE_S}s")

    def require_node(self) -> Node:
        if self.node is None:
            raise Skipped("only the node's container runtime can kill or freeze a container's first process")
        return self.node

    def signal(self, pod: Pod, number: signal.Signals) -> None:
        self.require_node().signal_container(pod.container["containerID"], number)

    def restarted(self, pod: Pod) -> Pod:
        """Wait until a new container of this name is ready, in the same pod or in its successor."""

        def successor() -> Pod | None:
            found = self.kubectl("get", "pod", pod.name, "--ignore-not-found", "--output=json")
            now = Pod(json.loads(found)) if found else pod
            is_new = now.container.get("containerID") != pod.container["containerID"]
            return now if is_new and now.container.get("ready") and now.ready_at else None

        return wait_for(successor, f"{pod.name} to restart")

    def diagnosis(self) -> str:
        warnings = self.kubectl("get", "events", "--field-selector=type=Warning", "--sort-by=lastTimestamp")
        logs = ("logs", "--selector=check!=own", "--all-containers", "--prefix", "--tail=6", "--ignore-errors")
        return "\n".join([self.kubectl("get", "pods"), *warnings.splitlines()[-10:], self.kubectl(*logs)])
