"""Kubernetes without containers: the real etcd, API server and controllers, and a kubelet that starts processes.

The API server rejects loopback endpoints, so this needs addresses in IPV4 or IPV6. ``make kubernetes`` provides them
in a separate network namespace.
"""

import itertools
import ssl
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from subprocess import Popen
from typing import Any

import httpx
import pytest
from paceline.runtime.machine.ports import authority, shared_socket

from tests.deploy.helm import Object, containers, tool
from tests.deploy.pods import Pod
from tests.kube_api import kubeconfig
from tests.pki import Authority
from tests.waiting import PATIENCE_S, until_blocking

IPV4, IPV6 = "10.88.0.", "2001:db8::"  # address prefixes; the control plane is host 1
SERVICE_RANGES = {IPV4: "10.89.0.0/24", IPV6: "fd89::/112"}
MISSING_DIGEST = "sha256:" + 64 * "0"  # of an image that cannot be pulled
NAMESPACE_PATH = "/api/v1/namespaces/llm"
POLL_S = 0.3

MakePod = Callable[[Path, str, Mapping[str, str]], Pod]


class Kubelet:
    """Runs every pod of the namespace, with its probes, preStop hook, grace period and ServiceAccount."""

    def __init__(self, api: httpx.Client, folder: Path, network: str, make_pod: MakePod) -> None:
        self.api, self.folder, self._network, self._make_pod = api, folder, network, make_pod
        self.history: list[str] = []  # events such as "verifier starts" and "verifier ends"
        self.hosts: dict[str, str] = {}  # each Service resolves to its most recently ready pod
        self._desired: dict[str, Object] = {}  # pods that aren't being deleted, by uid
        self._host_numbers = itertools.count(10)
        self.stopping = threading.Event()

    def run(self) -> None:
        pod_runs: dict[str, Future[None]] = {}
        with ThreadPoolExecutor(32) as threads:
            while not self.stopping.wait(POLL_S):
                pods = self.call("GET", "pods")["items"]
                self._desired = {p["metadata"]["uid"]: p for p in pods if "deletionTimestamp" not in p["metadata"]}
                for uid in self._desired.keys() - pod_runs.keys():
                    pod_runs[uid] = threads.submit(self._run_pod, self._desired[uid])
            self._desired = {}
        for pod_run in pod_runs.values():
            pod_run.result()

    def call(self, method: str, path: str, body: Object | None = None) -> Any:
        content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
        response = self.api.request(
            method, f"{NAMESPACE_PATH}/{path}", json=body, headers={"content-type": content_type}
        )
        assert response.is_success, response.text
        return response.json()

    def _run_pod(self, resource: Object) -> None:
        metadata, spec = resource["metadata"], resource["spec"]
        name, component = metadata["name"], metadata["labels"]["app.kubernetes.io/component"]
        pod = self._make_pod(self.folder / name, f"{self._network}{next(self._host_numbers)}", self.hosts)
        self.call("POST", f"pods/{name}/binding", {"metadata": {"name": name}, "target": {"name": "node"}})
        token = self.call("POST", f"serviceaccounts/{spec['serviceAccountName']}/token", {"spec": {}})["status"][
            "token"
        ]
        account = kubeconfig(
            pod.folder / "kubeconfig", str(self.api.base_url).rstrip("/"), token, "llm", f"{self.folder}/ca.crt"
        )
        try:
            self._set_status(name, pod, "Pending", ready=False)
            for container in containers(spec):
                if container["image"].endswith(MISSING_DIGEST):
                    self.history.append(f"{component} cannot be pulled")
                    break
                if main := container in spec["containers"]:
                    self.history.append(f"{component} starts")
                process = pod.run(spec, container, self._find, KUBECONFIG=account)
                if main and "readinessProbe" not in container:
                    self._set_status(name, pod, "Running", ready=True)
                self._watch_container(metadata, pod, process, container.get("readinessProbe"))
                if process.returncode or (main and process.returncode == 0):
                    self._set_status(name, pod, "Failed" if process.returncode else "Succeeded", ready=False)
                if process.returncode != 0:
                    break
            while metadata["uid"] in self._desired:
                time.sleep(POLL_S)
            hook = spec["containers"][0].get("lifecycle", {}).get("preStop")
            if not self.stopping.wait(hook["sleep"]["seconds"] if hook and pod.process else 0):
                pod.stop(spec["terminationGracePeriodSeconds"])
                self.history.append(f"{component} ends")
                # By uid, because `helm test` creates a new pod of the same name.
                options = {"gracePeriodSeconds": 0, "preconditions": {"uid": metadata["uid"]}}
                self.api.request("DELETE", f"{NAMESPACE_PATH}/pods/{name}", json=options)
        finally:
            pod.stop(0)

    def _watch_container(self, metadata: Object, pod: Pod, process: Popen[bytes], probe: Object | None) -> None:
        """Report readiness changes until the container exits or its pod is deleted."""
        ready = False
        while metadata["uid"] in self._desired and process.poll() is None:
            if probe is not None and pod.probe(probe) != ready:
                ready = not ready
                num_suffixes = 2 if "pod-template-hash" in metadata["labels"] else 1  # Deployment or StatefulSet
                self.hosts[metadata["name"].rsplit("-", num_suffixes)[0]] = pod.address
                self._set_status(metadata["name"], pod, "Running", ready=ready)
            time.sleep(1)

    def _set_status(self, name: str, pod: Pod, phase: str, *, ready: bool) -> None:
        status = {"phase": phase, "podIP": pod.address, "podIPs": [{"ip": pod.address}]}
        conditions = [{"type": "Ready", "status": str(ready)}]
        self.call("PATCH", f"pods/{name}/status", {"status": status | {"conditions": conditions}})

    def _find(self, kind: str, name: str) -> Object:
        return dict(self.call("GET", f"{kind.lower()}s/{name}"))


@contextmanager
def control_plane(folder: Path, network: str = IPV4, make_pod: MakePod = Pod) -> Iterator[Kubelet]:
    """Start a control plane whose namespace ``llm`` enforces the restricted Pod Security Standard.

    Within the block, ``$KUBECONFIG`` has the admin's credentials.
    """
    host = f"{network}1"
    server, etcd = f"https://{authority(host, 6443)}", f"http://{authority(host, 2379)}"
    try:
        shared_socket(host, 0).close()
    except OSError:
        pytest.skip(f"needs the addresses from {host}; `make kubernetes` has them")
    tls = Authority().issue(folder, host)
    (folder / "tokens").write_text("admin,admin,1,system:masters\n")
    admin = kubeconfig(folder / "kubeconfig", server, "admin", "llm", tls.ca_file)
    with ExitStack() as stack:

        def start(name: str, options: str) -> None:
            log = stack.enter_context((folder / f"{name}.log").open("wb"))
            process = stack.enter_context(Popen([tool(name), *options.split()], cwd=folder, stdout=log, stderr=log))
            stack.callback(process.kill)

        def ready() -> bool:
            time.sleep(POLL_S)
            with suppress(httpx.TransportError):
                return api.get("/readyz").is_success
            return False

        peers = f"http://{authority(host, 2380)}"
        start("etcd", f"--listen-client-urls={etcd} --advertise-client-urls={etcd} --listen-peer-urls={peers}")
        start(
            "kube-apiserver",
            f"--etcd-servers={etcd} --bind-address={host} --advertise-address={host} "
            "--tls-cert-file=tls.crt --tls-private-key-file=tls.key --token-auth-file=tokens --authorization-mode=RBAC "
            "--service-account-key-file=tls.crt --service-account-signing-key-file=tls.key "
            f"--service-account-issuer=https://kubernetes --service-cluster-ip-range={SERVICE_RANGES[network]}",
        )
        ssl_context, headers = ssl.create_default_context(cafile=tls.ca_file), {"authorization": "Bearer admin"}
        api = httpx.Client(base_url=server, verify=ssl_context, headers=headers, timeout=PATIENCE_S, trust_env=False)
        stack.enter_context(api)
        until_blocking(ready, "the API server")
        controllers = "deployment,replicaset,statefulset,endpointslice,garbagecollector,disruption,pvc-protection"
        start(
            "kube-controller-manager",
            f"--kubeconfig={admin} --leader-elect=false --secure-port=0 --controllers={controllers}",
        )
        restricted = {"pod-security.kubernetes.io/enforce": "restricted"}
        api.post("/api/v1/namespaces", json={"metadata": {"name": "llm", "labels": restricted}}).raise_for_status()
        api.post("/api/v1/nodes", json={"metadata": {"name": "node"}}).raise_for_status()
        stack.enter_context(pytest.MonkeyPatch.context()).setenv("KUBECONFIG", admin)
        kubelet = Kubelet(api, folder, network, make_pod)
        running = stack.enter_context(ThreadPoolExecutor(1)).submit(kubelet.run)
        stack.callback(running.result)
        stack.callback(kubelet.stopping.set)
        yield kubelet
