"""Runs ``clients.py`` in a pod, so that requests pass through the Service. A port-forward would reach one router."""

import json
import subprocess
import tempfile
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.acceptance.kubernetes.cluster import Cluster, wait_for
from tests.deploy.helm import ROOT, Object, ToolError
from tests.node.images import app_version
from tests.support.waiting import FOREVER_S

POD = "clients"
SOURCES = ("tests/acceptance/kubernetes/clients.py", "tests/acceptance/chaos/probes.py")


def failures(records: Iterable[Object]) -> list[Object]:
    return [record for record in records if record.get("error")]


def summary(records: list[Object], noun: str) -> str:
    errors = Counter(record["error"][:160] for record in failures(records))
    return f"{len(records):,} {noun}, {errors.total()} failed" + "".join(
        f"\n  {count} x {error}" for error, count in errors.most_common(5)
    )


class Load:
    def __init__(self, process: subprocess.Popen[bytes], output: Path) -> None:
        self._process, self._output = process, output
        self.records: list[Object] = []
        """One for each request that has ended. ``refresh`` updates them."""

    def refresh(self) -> list[Object]:
        if self._process.poll():
            raise ToolError(f"the clients exited with status {self._process.returncode}")
        self.records += map(json.loads, self._output.read_text().split("\n")[len(self.records) : -1])
        return self.records

    def wait_for_more(self, count: int) -> None:
        self.wait_for_total(len(self.refresh()) + count)

    def wait_for_total(self, count: int) -> None:
        wait_for(lambda: len(self.refresh()) >= count, f"{count} responses")


class Clients:
    def __init__(self, cluster: Cluster, repository: str) -> None:
        self._cluster = cluster
        self.api_key = ""
        self.image = f"{repository}/router:{app_version()}"
        container = {
            "image": self.image,
            "command": ["sleep", "infinity"],
            "env": [{"name": "HOME", "value": "/tmp"}],
            "volumeMounts": [{"name": "tmp", "mountPath": "/tmp"}],
            "resources": {"requests": {"cpu": "50m"}},
        }
        cluster.start_pod(POD, container, [{"name": "tmp", "emptyDir": {}}])
        cluster.copy_to(POD, "/tmp", f"--directory={ROOT}", *SOURCES)
        release = {"matchLabels": {"app.kubernetes.io/instance": "paceline"}}
        own_pods = {"from": [{"podSelector": {"matchLabels": {"check": "own"}}}]}
        cluster.apply(
            "NetworkPolicy", "checks", "networking.k8s.io/v1", spec={"podSelector": release, "ingress": [own_pods]}
        )

    @contextmanager
    def running(self, name: str, **options: object) -> Iterator[Load]:
        """Run a function of ``clients.py``. After the block, it finishes the requests that it has started."""
        program = "env", "--chdir=/tmp", "python", "-m", "tests.acceptance.kubernetes.clients", name
        command = self._cluster.kubectl_command("exec", "--stdin", POD, "--", *program)
        with (
            tempfile.NamedTemporaryFile() as output,
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output, bufsize=0) as process,
        ):
            process.stdin.write(json.dumps({"key": self.api_key} | options).encode() + b"\n")
            try:
                yield (load := Load(process, Path(output.name)))
            finally:  # kubectl fails to pass on the end of an input that has been idle for a minute
                process.communicate(b"stop\n", FOREVER_S)
            load.refresh()

    def run(self, name: str, **options: object) -> list[Object]:
        with self.running(name, **options) as load:
            pass
        return load.records
