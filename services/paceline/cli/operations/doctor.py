"""``paceline doctor``."""

import asyncio
import importlib.metadata
import json
import os
import re
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Any

import click
import grpc
from paceline_client.proxies import DIRECT

from paceline.cli.common.streaming import stdout_uses_color
from paceline.common.redis_client.local_server import find_program
from paceline.common.runtime.machine.ports import require_free
from paceline.common.runtime.programs.interpreter import module_command
from paceline.common.terminal.errors import Failure, handle_cli_errors
from paceline.common.types.errors import InvalidRequest, Unavailable
from paceline.engine.loader import cache_folder, resolver
from paceline.local.cache import CacheSection, default_folder_bytes
from paceline.vllm_adapter import release

ENGINE_TIMEOUT_S = 300.0  # kernels may have to be built first
SLOW_MATMUL_RATIO = 2.0  # warn if a matmul takes this many times its hardware bound
GRPC_TIMEOUT_S = 10.0
ROUND_TRIPS = 100
DISK_BYTES_MIN = 2 * 2**30
PORTS = {"HTTP": 8000, "gRPC": 9000}
ENGINE = "paceline.engine.checkup"  # runs in a subprocess, because the CLI never imports torch

_REQUIREMENT = re.compile(r"(?P<name>[\w.-]+)(?:\[[^\]]*\])?>=(?P<least>[\d.]+)")
_PIN = re.compile(r"(?P<name>[\w.-]+)==(?P<version>\S+)")


class Severity(Enum):
    OK = "ok"
    WARN = "warn"
    FAIL = "fail"


_COLORS = {Severity.OK: "green", Severity.WARN: "yellow", Severity.FAIL: "red"}


@dataclass(frozen=True, slots=True)
class Check:
    severity: Severity
    name: str
    found: str
    hint: str = ""


@click.command("doctor")
@click.option("--no-color", is_flag=True, help="Disable colour. Implied by NO_COLOR or piped output.")
@handle_cli_errors
def command(*, no_color: bool) -> None:
    """Check that this machine can run Paceline, and suggest fixes. Exits 1 if any check fails."""
    color = stdout_uses_color(not no_color)
    failed = 0
    for run in CHECKS:
        for check in run():
            failed += check.severity is Severity.FAIL
            click.echo(line(check, color=color))
    if failed:
        raise Failure(f"{failed} checks failed")


def line(check: Check, *, color: bool) -> str:
    word = f"{check.severity.value:<4}"
    styled = click.style(word, fg=_COLORS[check.severity]) if color else word
    return f"{styled}  {check.name}: {check.found}{f'; {check.hint}' if check.hint else ''}"


def check_python() -> Iterator[Check]:
    """Report the version. pip has already refused one that is too old."""
    yield Check(Severity.OK, "Python", sys.version.split()[0])


_NOT_IN_ALL = {"bench", "dev", "eval", "vllm"}  # extras that serving does not need


def check_packages() -> Iterator[Check]:
    """Check the `all` extra's packages against their minimum versions and, in a checkout, constraints.txt."""
    wanted = dict(_required("paceline"))
    # vLLM pins its own dependencies, and installing ours over them would break it.
    pins = {} if release.installed_release() else _pins(Path(__file__).parents[4] / "constraints.txt")
    differing = []
    for name, min_version in sorted(wanted.items()):
        try:
            found = importlib.metadata.version(name)
        except importlib.metadata.PackageNotFoundError:
            yield Check(Severity.FAIL, name, "not installed", f"pip install '{name}>={min_version}'")
            continue
        if _version_tuple(found) < _version_tuple(min_version):
            yield Check(Severity.FAIL, name, found, f"pip install '{name}>={min_version}'")
        elif pins.get(name.lower(), found) != found.partition("+")[0]:
            differing.append(f"{name} {found} (tested with {pins[name.lower()]})")
    if differing:
        yield Check(
            Severity.WARN,
            "versions",
            ", ".join(differing),
            "in the Paceline checkout, run pip install -c constraints.txt '.[all]'",
        )
    yield Check(Severity.OK, "packages", f"{len(wanted)} checked")


def check_engine(module: str = ENGINE) -> Iterator[Check]:
    command = module_command(module)
    try:
        done = subprocess.run(  # noqa: S603  # a fixed command
            command, capture_output=True, text=True, timeout=ENGINE_TIMEOUT_S, check=True
        )
    except (subprocess.SubprocessError, OSError) as error:
        last_line = (getattr(error, "stderr", None) or str(error)).strip().splitlines()[-1:]
        yield Check(Severity.FAIL, "torch", " ".join(last_line), "in the Paceline checkout, run pip install '.[all]'")
        return
    yield from engine_checks(json.loads(done.stdout), load=os.getloadavg()[0], processors=os.cpu_count() or 1)


def engine_checks(engine: Mapping[str, Any], *, load: float, processors: int) -> Iterator[Check]:
    """Convert the report of ``paceline.engine.checkup`` to checks. ``load`` is the system load average."""
    location = f"{engine['cuda']} CUDA devices" if engine["cuda"] else f"CPU ({engine['capability']})"
    yield Check(Severity.OK, "torch", f"{engine['torch']}, {location}")
    variants = ", ".join(f"{name} ({numerics})" for name, numerics in engine["variants"].items()) or "none"
    yield Check(
        Severity.OK, "processor", f"{engine['processor']}, {engine['threads']} threads; supported kernels: {variants}"
    )
    yield _kernels(engine)
    if engine["rates"] is not None:
        yield from _speeds(engine["rates"], load, processors)


def _kernels(engine: Mapping[str, Any]) -> Check:
    if engine["without"] is not None:
        severity = Severity.OK if engine["cuda"] else Severity.WARN
        why = "; ".join(engine["without"]["why"].splitlines())
        return Check(
            severity,
            "kernels",
            f"unavailable, so CPU inference is several times slower: {why}",
            engine["without"]["hint"],
        )
    chosen = f"{engine['kernels']} for bfloat16, numerics {engine['numerics']}"
    if fallback := engine.get("fallback"):
        why = "; ".join(fallback["why"].splitlines())
        return Check(Severity.WARN, "kernels", f"{chosen}, as a fallback: {why}", fallback["hint"])
    scope = "on every processor" if engine["numerics"] == "portable" else "on this processor type"
    return Check(Severity.OK, "kernels", f"{chosen}: bitwise reproducible {scope}")


def _speeds(rates: Mapping[str, Any], load: float, processors: int) -> Iterator[Check]:
    read, operations = rates["read_bytes_s"] / 1e9, rates["operations_s"] / 1e9
    yield Check(Severity.OK, "limits", f"{read:.1f} GB/s memory read, {operations:.0f} GFLOP/s peak compute")
    busy = load > processors / 2
    hint = f"stop other programs: load {load:.1f} on {processors} CPUs" if busy else "please report this result"
    for matmul in rates["matmuls"]:
        ratio = matmul["roofline_ratio"]
        slow = ratio > SLOW_MATMUL_RATIO
        yield Check(
            Severity.WARN if slow else Severity.OK,
            f"matmul, {matmul['rows']} rows" if matmul["rows"] > 1 else "matmul, 1 row",
            f"{1000 * matmul['seconds']:.1f} ms for the demo model, {ratio:.2f} × the {matmul['bound']} bound",
            hint if slow else "",
        )


def check_vllm() -> Iterator[Check]:
    """vLLM is optional, so neither its absence nor another release is a failure."""
    installed = release.installed_release()
    if installed is None:
        yield Check(Severity.OK, "vLLM", "not installed", f"for --engine vllm, {release.INSTALL_HINT}")
        return
    try:
        release.require_supported(installed)
    except InvalidRequest as error:
        yield Check(Severity.WARN, "vLLM", installed, f"--engine vllm needs {error.expected}; {release.INSTALL_HINT}")
    else:
        yield Check(Severity.OK, "vLLM", installed)


def check_ports() -> Iterator[Check]:
    for name, port in PORTS.items():
        try:
            require_free(name, "127.0.0.1", port)
        except InvalidRequest:
            hint = f"unless your cluster is using it, run paceline serve --{name.lower()}-port 0"
            yield Check(Severity.WARN, f"{name} port {port}", "in use", hint)
        else:
            yield Check(Severity.OK, f"{name} port {port}", "free")


def check_model() -> Iterator[Check]:
    """Check for the demo model and for free disk space."""
    root = cache_folder.cache_root()
    present = resolver.demo_folder().is_dir()
    yield Check(
        Severity.OK if present else Severity.WARN,
        "demo model",
        "present" if present else "not fetched yet",
        "" if present else "paceline models fetch demo",
    )
    existing = next(folder for folder in (root, *root.parents) if folder.exists())
    free = shutil.disk_usage(existing).free
    ok = free >= DISK_BYTES_MIN
    hint = "" if ok else f"free {DISK_BYTES_MIN / 2**30:.0f} GiB, or point PACELINE_HOME elsewhere"
    yield Check(Severity.OK if ok else Severity.WARN, "disk", f"{free / 2**30:.1f} GiB free for {root}", hint)


def check_cache() -> Iterator[Check]:
    found, missing = [], []
    folder = CacheSection().folder
    for find in (find_program, lambda: f"{default_folder_bytes(folder) / 2**30:.1f} GiB in {folder}"):
        try:
            found.append(find())
        except (Unavailable, OSError) as error:
            missing.append(str(error))
    location = ", ".join(["memory", *found])
    yield Check(Severity.WARN if missing else Severity.OK, "cache", location, "; ".join(missing))


def check_grpc() -> Iterator[Check]:
    """Measure loopback gRPC latency, the minimum network cost of a round."""

    async def measure() -> float:
        async with asyncio.timeout(GRPC_TIMEOUT_S):
            return await round_trip_s()

    try:
        seconds = asyncio.run(measure())
    except (OSError, RuntimeError, TimeoutError, grpc.aio.AioRpcError) as error:
        yield Check(Severity.FAIL, "gRPC over loopback", repr(error), "check firewall rules")
        return
    slow = seconds > 0.005
    hint = "other load on this machine will slow down rounds" if slow else ""
    severity = Severity.WARN if slow else Severity.OK
    yield Check(severity, "gRPC over loopback", f"{seconds * 1000:.2f} ms per stream round trip", hint)


async def round_trip_s() -> float:
    """Return the median round-trip time on a bidirectional stream, the kind that rounds use."""

    async def echo(request_iterator: Any, context: Any) -> Any:
        async for message in request_iterator:
            yield message

    server = grpc.aio.server()
    handler: Any = grpc.stream_stream_rpc_method_handler(echo)
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("doctor", {"Echo": handler}),))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    times = []
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}", [DIRECT]) as channel:
        call: Any = channel.stream_stream("/doctor/Echo")()
        for _ in range(ROUND_TRIPS):
            start_s = time.perf_counter()
            await call.write(b"round")
            await call.read()
            times.append(time.perf_counter() - start_s)
        call.cancel()
    await server.stop(None)
    return statistics.median(times)


CheckRun = Callable[[], Iterator[Check]]
CHECKS: tuple[CheckRun, ...] = (
    check_python,
    check_packages,
    check_engine,
    check_vllm,
    check_model,
    check_cache,
    check_ports,
    check_grpc,
)


def _required(distribution: str) -> Iterator[tuple[str, str]]:
    for text in importlib.metadata.requires(distribution) or ():
        extra = re.search(r"extra == ['\"](\w+)['\"]", text)
        found = _REQUIREMENT.match(text)
        if found and found["name"] != distribution and (extra is None or extra[1] not in _NOT_IN_ALL):
            yield found["name"], found["least"]


def _pins(path: Path) -> dict[str, str]:
    """Map package names to the versions in a constraints file. Empty outside a checkout."""
    if not path.is_file():
        return {}
    return {found["name"].lower(): found["version"] for found in _PIN.finditer(path.read_text(encoding="utf-8"))}


def _version_tuple(version: str) -> tuple[int, ...]:
    return tuple(int(part) for part in re.findall(r"\d+", version.partition("+")[0])[:3])
