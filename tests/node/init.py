"""Process 1 of the node. It starts the cluster's programs, and when it ends, the kernel ends them and every pod."""

import os
import subprocess
import sys
from pathlib import Path

from tests.node import configuration, images, isolation
from tests.node.layout import NAME, NAMESPACE, Layout
from tests.support.waiting import until_blocking


def _wait_for(command: str) -> None:
    until_blocking(lambda: not subprocess.run(command.split(), capture_output=True, check=False).returncode, command)


def main(layout: Layout) -> str:
    """Return why the node stopped."""
    assert os.getpid() == 1, "this would change the machine's own mounts and network"
    programs: dict[int, Path] = {}

    def start(name: str, *command: str) -> None:
        with (path := Path("logs", name)).open("wb") as log:
            redirections = [(os.POSIX_SPAWN_DUP2, log.fileno(), descriptor) for descriptor in (1, 2)]
            programs[os.posix_spawnp(command[0], command, os.environ, file_actions=redirections)] = path

    def start_all(*lines: str) -> None:
        for line in lines:
            start(line.split()[0], *line.split())

    os.umask(0o022)
    os.chdir(layout.folder)
    os.environ.update(HOME=str(layout.folder), KUBECONFIG=str(layout.kubeconfig))
    Path("logs").mkdir()
    isolation.isolate_files(layout)
    isolation.create_network(layout)
    configuration.write_credentials(layout)
    start_all(configuration.containerd(layout), configuration.etcd(), configuration.api_server(layout))
    _wait_for("ctr version")
    for archive in images.archives():
        subprocess.run(["ctr", "--namespace=k8s.io", "images", "import", "-"], input=archive, check=True)
    _wait_for("kubectl get --raw=/readyz")
    start_all(configuration.kubelet(layout), configuration.proxy(layout), configuration.dns(layout))
    start_all(*configuration.controllers())
    start("volumes", sys.executable, "-m", "tests.node.volumes")
    _wait_for(f"kubectl create namespace {NAMESPACE}")
    _wait_for(f"kubectl label namespace {NAMESPACE} pod-security.kubernetes.io/enforce=restricted")
    _wait_for(f"kubectl wait node/{NAME} --for=condition=Ready --timeout=0")
    _wait_for("kubectl get serviceaccount/default storageclass/folders")
    layout.ready.touch()
    while (pid := os.wait()[0]) not in programs:  # the others are orphans of containerd
        pass
    return f"{programs[pid].name} exited:\n{programs[pid].read_text()[-3000:]}"


if __name__ == "__main__":
    sys.exit(main(Layout(int(sys.argv[1]))))
