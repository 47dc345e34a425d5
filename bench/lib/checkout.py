"""Runs ``paceline up`` from this checkout or from a checkout of another commit."""

import argparse
import hashlib
import os
import signal
import subprocess
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import psutil
from paceline.common.runtime.programs.interpreter import module_command
from paceline.engine.loader import cache_folder, subprocesses

from bench.lib.machine import ROOT
from bench.lib.progress import log_elapsed
from bench.lib.tether import tethered

THIS = "this"
BASELINE = "baseline"
RELEASE = "c02a330d"
RELEASE_VERSION = "0.6.0"
# A bar that demands a gain over a release keeps that baseline.
RELEASE_0_5 = "7b9ca389"
RELEASE_0_4 = "72f6b428"
RELEASE_0_3 = "cc9e22e7"
_READY_PREFIX = "paceline ready "
SOURCE_FOLDERS = ("services", "clients/python")
_STOP_TIMEOUT_S = 60.0


def add_against_option(options: argparse.ArgumentParser, oldest: str = "82cfeeb") -> None:
    options.add_argument(
        "--against", type=_checkout_folder, metavar="FOLDER", help=f"compare with a checkout of {oldest} or later"
    )


def _checkout_folder(text: str) -> Path:
    # With a wrong folder, Python would import the installed package, and this checkout would be compared with itself.
    if not Path(text, "services/paceline/verifier").is_dir():
        raise argparse.ArgumentTypeError(f"expected a Paceline checkout of commit 82cfeeb or later, got {text}")
    return Path(text).resolve()


def checkouts_to_compare(against: Path | None) -> dict[str, Path]:
    return {THIS: ROOT} | ({BASELINE: against} if against else {})


def release_checkout(commit: str, folders: Sequence[str] = SOURCE_FOLDERS) -> Path:
    """Return the source of a commit, unpacked into Paceline's cache on first use."""

    def unpack(staging: Path) -> Path:
        archive = str(staging / "source.tar")
        command = ["git", "-C", str(ROOT), "archive", "--prefix=source/", "-o", archive, commit, *folders]
        subprocesses.run_tool(
            command, f"commit {commit} is not in this checkout's history; name a checkout with --against"
        )
        subprocesses.run_tool(["tar", "-xf", archive, "-C", str(staging)], f"cannot unpack commit {commit}")
        return staging / "source"

    name = "-".join(["source", commit, *(folder for folder in folders if folder not in SOURCE_FOLDERS)])
    return cache_folder.ensure_built(cache_folder.cache_root().absolute() / "bench" / name, unpack, log_elapsed)


def source_digest(checkout: Path) -> str:
    """Identify the services' code and shipped weights, committed or not."""
    digest = hashlib.sha256()
    for path in sorted((checkout / "services").rglob("*")):
        if path.is_file() and "__pycache__" not in path.parts:
            digest.update(bytes(path.relative_to(checkout)))
            digest.update(path.read_bytes())
    return digest.hexdigest()[:12]


def checkout_environment(checkout: Path) -> dict[str, str]:
    """Return an environment in which Python imports Paceline from ``checkout``."""
    paths = (str(checkout / part) for part in SOURCE_FOLDERS)
    return {**os.environ, "PYTHONPATH": os.pathsep.join(paths)}


class RunningCluster(NamedTuple):
    process: psutil.Process
    addresses: dict[str, str]
    """The fields of the ready line: ``http``, ``grpc`` and ``logs``."""

    def processes(self) -> list[psutil.Process]:
        return [self.process, *self.process.children(recursive=True)]

    def service_processes(self) -> dict[str, psutil.Process]:
        """Return the process of each service, which is started as ``python -m paceline.SERVICE``."""
        services = {}
        for process in self.process.children(recursive=True):
            with suppress(psutil.NoSuchProcess, ValueError):
                command = process.cmdline()
                services[command[command.index("-m") + 1].removeprefix("paceline.")] = process
        return services

    def router_replica(self) -> psutil.Process:
        """Return the Ray Serve replica that listens on the gRPC port and runs the rounds."""
        port = int(self.addresses["grpc"].rpartition(":")[2])
        listeners = {
            connection.pid
            for connection in psutil.net_connections("tcp")
            if connection.status == psutil.CONN_LISTEN and connection.laddr and connection.laddr.port == port
        }
        (replica,) = (process for process in self.processes() if process.pid in listeners)
        return replica


@contextmanager
def paceline_up(
    checkout: Path,
    options: Sequence[str],
    *,
    environment: Mapping[str, str] | None = None,
    log: Path | None = None,
    subcommand: str = "up",
) -> Iterator[RunningCluster]:
    """Start a cluster on free ports and stop it afterwards. Raises RuntimeError if it does not become ready.

    ``environment`` has further variables, and ``log`` receives the command's standard error.
    """
    command = module_command("paceline.cli.main", subcommand, "--http-port", "0", "--grpc-port", "0", *options)
    variables = {**checkout_environment(checkout), **(environment or {})}
    with log.open("w+") if log else tempfile.TemporaryFile("w+") as errors:
        process = psutil.Popen(
            tethered(command), cwd=checkout, env=variables, stdout=subprocess.PIPE, stderr=errors, text=True
        )
        try:
            line = process.stdout.readline()
            if not line.startswith(_READY_PREFIX):
                errors.seek(0)
                raise RuntimeError(f"the cluster of {checkout} did not become ready:\n{errors.read()}")
            yield RunningCluster(process, dict(part.split("=", 1) for part in line.removeprefix(_READY_PREFIX).split()))
        finally:
            _stop(process)


def _stop(process: psutil.Popen) -> None:
    if process.poll() is None:
        process.send_signal(signal.SIGTERM)  # a background job ignores SIGINT
    try:
        process.communicate(timeout=_STOP_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        process.kill()
        process.communicate()
