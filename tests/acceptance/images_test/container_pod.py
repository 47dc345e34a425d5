"""Pods whose containers run in their images under bubblewrap, with nothing rewritten.

A container is process 1 of its own namespace, and has the user, capabilities, mounts and read-only root of its spec.
There are no cgroups and no seccomp profile. Services resolve through /etc/hosts.
"""

import json
import os
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from subprocess import Popen, check_output
from urllib.parse import urlsplit

import psutil

from tests.acceptance.images_test import jaeger
from tests.acceptance.images_test.build import Image
from tests.acceptance.images_test.network import PodNetwork
from tests.acceptance.images_test.sandbox import bubblewrap, hub_access
from tests.deploy.helm import ROOT, Object, tool
from tests.deploy.pods import Find, Pod
from tests.waiting import FOREVER_S, PATIENCE_S

CLAIMS_FOLDER = "claims"  # beside the pods' folders, with a folder for each PersistentVolumeClaim
_TOKENIZER_READERS = ("draft", "learner")  # in a real cluster, they get the target's tokenizer from the hub


class ContainerPod(Pod):
    def __init__(
        self,
        folder: Path,
        address: str,
        hosts: Mapping[str, str],
        images: Mapping[str, Image],
        network: PodNetwork,
        *,
        all_pods: Sequence[ContainerPod],
    ) -> None:
        super().__init__(folder, address, hosts)
        self.container: Object = {}  # the most recently started one
        self.download: Popen[bytes] | None = None  # the most recent container that fetches a model
        self._all_pods = all_pods
        self._images, self._outside, self._namespace = images, network.outside, network.attach(address)
        for name in ("hosts", "resolv.conf", "log"):
            (folder / name).touch()

    def run(self, spec: Object, container: Object, find: Find, **extra_env: str) -> Popen[bytes]:
        self.container = container
        if container["name"] == "jaeger":
            command = [sys.executable, "-m", jaeger.__name__, tool("jaeger-all-in-one"), self.address]
            return self._spawn(
                ["nsenter", f"--net={self._namespace}", *command], os.environ | {"PYTHONPATH": str(ROOT)}
            )
        is_fetch = container in spec.get("initContainers", ())
        if container["name"] in _TOKENIZER_READERS:
            self._wait_for_downloads()
        image = self._images[container["image"]]
        command, environment = self._resolve(container, find)
        kubeconfig = json.loads(Path(extra_env["KUBECONFIG"]).read_text())
        server = urlsplit(kubeconfig["clusters"][0]["cluster"]["server"])
        environment |= {"KUBERNETES_SERVICE_HOST": server.hostname, "KUBERNETES_SERVICE_PORT": str(server.port)}
        self._prepare_volumes(spec, find, kubeconfig)
        self._write_hosts()
        os.chown(self.folder / "log", spec["securityContext"]["runAsUser"], -1)  # as runc does to standard output
        namespace, etc = self._namespace, self.folder
        mounts = self._mount_options(container)
        if is_fetch:
            namespace, etc = self._outside, Path("/etc")
            hub_mounts, hub_environment = hub_access()
            mounts += hub_mounts
            environment |= hub_environment
        if container["securityContext"]["readOnlyRootFilesystem"]:
            mounts += ["--remount-ro", "/"]
        sandbox = [tool("nsenter"), f"--net={namespace}", *bubblewrap(image, self.folder.name, etc), *mounts]
        process = self._spawn(
            [*sandbox, *_drop_privileges(spec, container), *command], {**image.environment, **environment}
        )
        if is_fetch:
            self.download = process
        return process

    def probe(self, probe: Object) -> bool:
        self._write_hosts()  # the kubelet probes every second, which keeps the names current
        return super().probe(probe)

    def execute(self, command: list[str]) -> str:
        """Like `kubectl exec`, run a command with the container's files, user and environment."""
        main = self.processes[0]
        ids = f"--setuid={main.uids().effective}", f"--setgid={main.gids().effective}"
        enter = [tool("nsenter"), f"--target={main.pid}", "--mount", "--pid", "--net", "--root", "--wd", *ids]
        return check_output([*enter, *command], env=main.environ(), text=True, timeout=PATIENCE_S)

    @property
    def processes(self) -> list[psutil.Process]:
        """The container's processes, starting with its process 1."""
        assert self.process is not None
        return psutil.Process(self.process.pid).children(recursive=True)

    def _wait_for_downloads(self) -> None:
        """Only init containers reach the hub here, and without the hub only a complete download is used."""
        for pod in self._all_pods:
            if pod.download is not None:
                pod.download.wait(FOREVER_S)

    def _terminate(self, process: Popen[bytes]) -> None:
        with suppress(psutil.NoSuchProcess):
            for child in psutil.Process(process.pid).children():  # bubblewrap forwards no signals
                child.terminate()

    def _rewrite(self, text: str) -> str:
        return text

    def _write_hosts(self) -> None:
        names = {"localhost": "127.0.0.1", self.folder.name: self.address, **self._hosts}
        with (self.folder / "hosts").open("r+") as file:  # in place, so that a lookup never finds it empty
            file.write("".join(f"{address} {name}\n" for name, address in names.items()))
            file.truncate()

    def _prepare_volumes(self, spec: Object, find: Find, kubeconfig: Object) -> None:
        for volume in spec.get("volumes", ()):
            folder = self.folder / volume["name"]
            if (claim := volume.get("persistentVolumeClaim")) and not folder.is_symlink():
                folder.symlink_to(self.folder.parent / CLAIMS_FOLDER / claim["claimName"])
            (folder := folder.resolve()).mkdir(parents=True, exist_ok=True)
            self._mount(volume, find)
            if "projected" in volume:  # the API server adds this volume for the ServiceAccount
                authority = Path(kubeconfig["clusters"][0]["cluster"]["certificate-authority"])
                (folder / "ca.crt").write_text(authority.read_text())
                (folder / "token").write_text(kubeconfig["users"][0]["user"]["token"])
                (folder / "namespace").write_text(kubeconfig["contexts"][0]["context"]["namespace"])
            for path in (folder, *folder.iterdir()):
                os.lchown(path, -1, spec["securityContext"]["fsGroup"])
            folder.chmod(0o2777)  # as a kubelet leaves an emptyDir

    def _mount_options(self, container: Object) -> list[str]:
        options = []
        for mount in container.get("volumeMounts", ()):
            target = mount["mountPath"].replace("/var/run/", "/run/")  # bubblewrap cannot follow this absolute link
            options += ["--perms", "755", "--dir", target]  # otherwise only root could enter the parents it creates
            options += ["--ro-bind" if mount.get("readOnly") else "--bind", str(self.folder / mount["name"]), target]
        return options


def _drop_privileges(spec: Object, container: Object) -> list[str]:
    ids = spec["securityContext"]
    dropped = ",".join(f"-{name.lower()}" for name in container["securityContext"]["capabilities"]["drop"])
    return [
        *("setpriv", f"--reuid={ids['runAsUser']}", f"--regid={ids['runAsGroup']}", f"--groups={ids['fsGroup']}"),
        *(f"--bounding-set={dropped}", "--inh-caps=-all", "--pdeathsig=KILL"),
    ]
