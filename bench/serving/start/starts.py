"""Starts a cluster with a cache folder of its own, and measures it up to its first token."""

import compileall
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil
from paceline.engine.loader import cache_folder, resolver
from paceline.engine.loader.names import DEMO
from paceline.engine.loader.storage import cached_models, packed_file
from paceline_client import Client

from bench.lib.checkout import RunningCluster, checkout_environment, paceline_up
from bench.lib.idle_memory import resident_bytes
from bench.lib.resources import total_cpu_s

_POLL_S = 0.25
_BUILD_TIMEOUT_S = 1800
_BUILD_KERNELS = (
    "import torch; from paceline.engine.backends.cpu import native; native.find(torch.bfloat16, torch.device('cpu'))"
)


@dataclass(frozen=True, slots=True)
class Start:
    seconds: float  # from the command to the first token
    cpu_s: float
    silence_s: float  # the longest time without output
    peak_bytes: int  # of the resident sets of all processes, so shared libraries count several times
    verifier_bytes: int  # when idle, with all its mapped weights, resident or not
    fingerprint: str


class Installation:
    """A checkout with compiled kernels and bytecode, and a cache folder in ``workspace``."""

    def __init__(self, checkout: Path, workspace: Path) -> None:
        self._checkout = checkout
        self._home = workspace / "home"
        self._log = workspace / "up.log"
        for folder in ("services", "clients"):
            compileall.compile_dir(checkout / folder, quiet=1)
        command = [sys.executable, "-c", _BUILD_KERNELS]
        subprocess.run(command, env=checkout_environment(checkout), check=True, timeout=_BUILD_TIMEOUT_S)

    def empty_cache(self) -> None:
        """Leave only the kernels and the download of the demo model, which the default draft is made from."""
        shutil.rmtree(self._home, ignore_errors=True)
        (self._home / "models").mkdir(parents=True)
        self._home.chmod(0o755)  # or the kernels would be refused
        for kernels in cache_folder.cache_root().glob("kernels-*"):
            (self._home / kernels.name).symlink_to(kernels.absolute())
        demo = resolver.fetch(DEMO)
        (self._home / "models" / demo.name).symlink_to(demo.absolute())

    def packed_weights(self) -> list[Path]:
        return list((self._home / packed_file.FOLDER).glob(f"*{packed_file.SUFFIX}"))

    def disk_bytes(self) -> int:
        """Return what the starts have added to the cache folder."""
        return sum(Path(folder, name).stat().st_size for folder, _, names in os.walk(self._home) for name in names)

    def draft_disk_bytes(self) -> int:
        """Return the part of ``disk_bytes`` that the default draft takes, once for all targets."""
        entries = cached_models.entries(self._home)
        merged = {entry.path for entry in entries if entry.path.name.startswith("merged-")}
        return sum(entry.num_bytes for entry in entries if {entry.path, entry.source} & merged)

    def up(self, options: Sequence[str]) -> AbstractContextManager[RunningCluster]:
        return paceline_up(self._checkout, options, environment={"PACELINE_HOME": str(self._home)}, log=self._log)

    def start(self, options: Sequence[str]) -> Start:
        os.sync()  # the previous start's writes must not slow this one
        started_at = time.perf_counter()
        with _Monitor(self._log) as monitor, self.up(options) as cluster, Client(cluster.addresses["grpc"]) as client:
            silence_s = monitor.longest_silence_s
            response = client.generate("Ready?", max_tokens=1)
            seconds = time.perf_counter() - started_at
            cpu_s = total_cpu_s(cluster.processes())
            client.generate("Ready?", max_tokens=8)
            verifier_bytes = resident_bytes(cluster.service_processes()["verifier"])
            return Start(seconds, cpu_s, silence_s, monitor.peak_bytes, verifier_bytes, response.started.fingerprint)


@contextmanager
def installation(checkout: Path) -> Iterator[Installation]:
    cache_folder.cache_root().mkdir(parents=True, exist_ok=True)
    # Not in the system's temporary folder, which may be in memory.
    with tempfile.TemporaryDirectory(prefix="bench-start-", dir=cache_folder.cache_root().absolute()) as workspace:
        yield Installation(checkout, Path(workspace))


class _Monitor(threading.Thread):
    """Samples the size of a log, and the memory of this process's descendants."""

    def __init__(self, log: Path) -> None:
        super().__init__(daemon=True)
        self.longest_silence_s = 0.0
        self.peak_bytes = 0
        self._log = log
        self._finished = threading.Event()

    def __enter__(self) -> _Monitor:
        self._log.write_text("")
        self.start()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._finished.set()
        self.join()

    def run(self) -> None:
        last_size, last_output_at = 0, time.monotonic()
        while not self._finished.wait(_POLL_S):
            self.longest_silence_s = max(self.longest_silence_s, time.monotonic() - last_output_at)
            if (size := self._log.stat().st_size) != last_size:
                last_size, last_output_at = size, time.monotonic()
            with suppress(psutil.NoSuchProcess):
                resident = sum(child.memory_info().rss for child in psutil.Process().children(recursive=True))
                self.peak_bytes = max(self.peak_bytes, resident)
