"""The router's host process with Ray Serve, against an in-process verifier."""

import asyncio
import contextlib
import os
import signal
import socket
import sys
from collections.abc import AsyncIterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import grpc
import psutil
import pytest
from paceline.common.runtime.machine.ports import Reservation
from paceline.common.runtime.programs.command import EXIT_FAILED, EXIT_RETRY, EXIT_USAGE
from paceline.common.runtime.programs.process import ReadyLine, parse_ready
from paceline.common.runtime.programs.reaper import MARKER_VARIABLE
from paceline.router.serve.ray_environment import MAX_LOG_BYTES
from paceline.telemetry.metrics import FIRST_TOKEN
from paceline.v1 import common_pb2 as common
from paceline.v1 import generation_pb2 as generation
from paceline.v1 import generation_pb2_grpc as generation_grpc

from tests.support.http_clients import plain_http_client
from tests.support.redis_servers import state_server
from tests.support.waiting import PATIENCE_S, bounded, until
from tests.unit.router.ingress_kit import CountingVerifier, counting_verifier

MAX_TOKENS = 4000  # long enough to run until the verifier is set to finish
STREAMS = 20


@dataclass
class Host:
    process: asyncio.subprocess.Process
    ready: ReadyLine
    errors: Path

    @property
    def ray_folder(self) -> str:
        """Ray's folder, from a replica's environment."""
        for pid in self.ready.pids:
            with contextlib.suppress(OSError):
                for entry in Path(f"/proc/{pid}/environ").read_bytes().split(b"\0"):
                    if entry.startswith(MARKER_VARIABLE.encode()):
                        return entry.decode().partition("=")[2]
        raise AssertionError("no replica lives")


def command(*settings: str) -> list[str]:
    overrides = [part for setting in settings for part in ("--set", setting)]
    return [sys.executable, "-m", "paceline.router", *overrides]


@contextlib.asynccontextmanager
async def starting(errors: Path, *settings: str) -> AsyncIterator[asyncio.subprocess.Process]:
    # As within a Ray job. The private Ray has no agent for a runtime environment, so it must not take this one over.
    environment = os.environ | {"RAY_JOB_CONFIG_JSON_ENV_VAR": '{"runtime_env": {"env_vars": {"A": "b"}}}'}
    with errors.open("wb") as log:
        process = await asyncio.create_subprocess_exec(
            *command(*settings), stdout=asyncio.subprocess.PIPE, stderr=log, start_new_session=True, env=environment
        )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def read_ready_line(process: asyncio.subprocess.Process) -> ReadyLine:
    assert process.stdout is not None
    line = (await bounded(process.stdout.readline())).decode()
    ready = parse_ready(line)
    assert ready is not None, line
    return ready


@contextlib.asynccontextmanager
async def hosted(errors: Path, *settings: str) -> AsyncIterator[Host]:
    async with contextlib.AsyncExitStack() as stack:
        if "replicas=2" in settings:
            state = await stack.enter_async_context(state_server())
            settings = (*settings, f"state_redis={state.url}")
        async with starting(errors, *settings) as process:
            yield Host(process, await read_ready_line(process), errors)


def ray_processes(ray_folder: str) -> list[int]:
    """Live processes that Ray started for the host."""
    found = []
    for entry in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if f"{MARKER_VARIABLE}={ray_folder}".encode() in (entry / "environ").read_bytes().split(b"\0"):
                found.append(int(entry.name))
    return found


def leftovers(ray_folder: str) -> list[object]:
    """Return the host's remaining processes and folder."""
    return [*ray_processes(ray_folder), *([ray_folder] if Path(ray_folder).exists() else [])]


def log_text(host: Host) -> str:
    return host.errors.read_text()


def listeners() -> set[str]:
    """Return the inodes of this machine's listening sockets that are not on loopback."""
    inodes = set()
    for table in ("tcp", "tcp6"):
        for line in Path(f"/proc/net/{table}").read_text().splitlines()[1:]:
            fields = line.split()
            address = fields[1].rpartition(":")[0]
            loopback = address.endswith("0100007F") or address == "00000000000000000000000001000000"
            if fields[3] == "0A" and not loopback:
                inodes.add(fields[9])
    return inodes


def open_sockets(pid: int) -> set[str]:
    links = (os.readlink(link) for link in Path(f"/proc/{pid}/fd").iterdir() if link.is_symlink())
    return {link[8:-1] for link in links if link.startswith("socket:[")}


async def generate(address: str, tokens: int) -> AsyncIterator[int]:
    async with grpc.aio.insecure_channel(address, options=[("grpc.use_local_subchannel_pool", 1)]) as channel:
        stub = generation_grpc.GenerationServiceStub(channel)  # type: ignore[no-untyped-call]
        request = generation.GenerateRequest(
            tokens=generation.TokenIds(ids=[5, 6, 7]), sampling=common.SamplingOptions(max_tokens=tokens)
        )
        async for response in stub.Generate(request, timeout=PATIENCE_S):
            for token in response.tokens.token_ids:
                yield token


async def serving_pid(http: str) -> int:
    async with plain_http_client(f"http://{http}") as client:
        return int((await client.get("/internal/status")).json()["pid"])


@pytest.mark.e2e
async def test_two_replicas_share_a_port_survive_each_other_and_leave_nothing(tmp_path: Path) -> None:
    async with counting_verifier() as (worker, verifier):
        settings = (f"verifiers=[{worker}]", "replicas=2", "grpc_port=0", "http_port=0")
        async with hosted(tmp_path / "stderr", *settings) as host:
            ready, ray_folder = host.ready, host.ray_folder
            assert (ready.service, ready.model_id, len(set(ready.pids))) == ("router", "counting", 2)
            assert [token async for token in generate(ready.address, 4)] == [3, 4, 5, 6]
            only_what_is_needed_runs(ray_folder)
            rays_logs_are_bounded(ready)
            only_this_user_can_access(Path(ray_folder))
            await the_kernel_spreads_connections(ready)
            await every_replica_reports_all_requests(ready, 1)
            await a_killed_replica_breaks_its_streams_and_comes_back(ready, verifier)
            await every_replica_reports_all_requests(ready, 1 + STREAMS + 1)
            nothing_else_may_take_the_port(ready)
            host.process.send_signal(signal.SIGTERM)
            assert await bounded(host.process.wait()) == 0
            assert leftovers(ray_folder) == []
            assert b"graceful_shutdown" not in await host.process.stdout.read()
        assert "Traceback" not in log_text(host)


def only_what_is_needed_runs(ray_folder: str) -> None:
    lines = [" ".join(psutil.Process(pid).cmdline()) for pid in ray_processes(ray_folder)]
    assert any("raylet" in line for line in lines)
    for script in ("dashboard/dashboard.py", "autoscaler/", "log_monitor.py"):
        assert not [line for line in lines if script in line and "raylet/raylet" not in line], lines


def rays_logs_are_bounded(ready: ReadyLine) -> None:
    words = " ".join(psutil.Process(raylet_pid(ready.pid)).cmdline()).split()
    assert {f"--logging-rotate-bytes={MAX_LOG_BYTES}", "--logging-rotate-backup-count=1"} <= set(words)


def only_this_user_can_access(ray_folder: Path) -> None:
    """Ray's logs and sockets are there."""
    assert list(ray_folder.glob("*/session_*/sockets/*"))
    assert ray_folder.stat().st_mode & 0o077 == 0


async def the_kernel_spreads_connections(ready: ReadyLine) -> None:
    seen: set[int] = set()

    async def both() -> bool:
        seen.add(await serving_pid(ready.http))
        return seen >= set(ready.pids)

    await until(both, "both replicas to be reached")
    assert seen == set(ready.pids)


async def every_replica_reports_all_requests(ready: ReadyLine, count: int) -> None:
    """The count includes requests that a killed replica started."""
    name = f"{FIRST_TOKEN.name}_count"
    for _ in range(8):  # to reach both replicas
        async with plain_http_client(f"http://{ready.http}") as client:
            text = (await client.get("/metrics")).raise_for_status().text
        assert [line for line in text.splitlines() if line.startswith(name)] == [
            f'{name}{{model="counting"}} {count}.0'
        ]


async def a_killed_replica_breaks_its_streams_and_comes_back(ready: ReadyLine, verifier: CountingVerifier) -> None:
    first_tokens: list[int] = []
    streams = {asyncio.create_task(drain(ready.address, first_tokens)) for _ in range(STREAMS)}
    await until(lambda: len(first_tokens) == len(streams), "every stream to have begun")
    os.kill(ready.pids[0], signal.SIGKILL)
    verifier.finishing = True
    outcomes = await bounded(asyncio.gather(*streams))
    verifier.finishing = False
    assert set(outcomes) == {grpc.StatusCode.OK, grpc.StatusCode.UNAVAILABLE}, outcomes  # all on one replica: 2^-19
    # A dying process can close its connections before its listeners, which the kernel still gives new ones to.
    await until(lambda: not psutil.pid_exists(ready.pids[0]), "the killed replica to be gone")
    assert [token async for token in generate(ready.address, 2)] == [3, 4]

    async def another() -> bool:
        return await serving_pid(ready.http) not in ready.pids

    await until(another, "a replacement replica")


async def drain(address: str, first_tokens: list[int]) -> grpc.StatusCode:
    tokens = generate(address, MAX_TOKENS)
    try:
        first_tokens.append(await anext(tokens))
        async for _ in tokens:
            pass
    except grpc.aio.AioRpcError as error:
        return error.code()
    return grpc.StatusCode.OK


def nothing_else_may_take_the_port(ready: ReadyLine) -> None:
    host, _, port = ready.address.rpartition(":")
    with socket.socket() as other:
        other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        with pytest.raises(OSError, match="in use"):
            other.bind((host, int(port)))


@pytest.mark.e2e
async def test_a_router_answers_unavailable_until_it_has_a_verifier(tmp_path: Path) -> None:
    errors = tmp_path / "stderr"
    with (
        closing(Reservation("port", "127.0.0.1", 0)) as worker_port,
        closing(Reservation("port", "127.0.0.1", 0)) as grpc_port,
    ):
        grpc_port.close()  # a port that is free
        settings = (f"verifiers=[{worker_port.address}]", f"grpc_port={grpc_port.port}", "http_port=0")
        async with starting(errors, *settings) as process:

            async def answers() -> bool:
                with pytest.raises(grpc.aio.AioRpcError) as refusal:
                    await anext(generate(grpc_port.address, 2))
                assert refusal.value.code() is grpc.StatusCode.UNAVAILABLE
                return "not connected to a verifier yet" in str(refusal.value.details())

            await until(answers, "the router to listen")
            async with counting_verifier(worker_port.port):
                ready = await read_ready_line(process)
                assert [token async for token in generate(ready.address, 2)] == [3, 4]
            process.send_signal(signal.SIGTERM)
            assert await bounded(process.wait()) == 0


@pytest.mark.e2e
async def test_a_router_without_a_verifier_exits_after_its_start_timeout(tmp_path: Path) -> None:
    code: int | None = EXIT_RETRY
    for _ in range(3):  # Ray itself may fail to start on a busy machine, which its supervisor would try again
        if code == EXIT_RETRY:
            settings = ("grpc_port=0", "http_port=0", "start_timeout_s=2")
            code, errors = await run_host("verifiers=['127.0.0.1:1']", *settings)
    assert code == EXIT_FAILED, errors
    last = errors.splitlines()[-1]
    assert last.startswith("paceline router: the router is not connected to a verifier yet"), errors
    assert last.endswith("(waited 2 s; is one running?)")


@pytest.mark.e2e
async def test_a_killed_host_leaves_nothing_and_its_ray_is_not_open_to_the_network(tmp_path: Path) -> None:
    async with counting_verifier() as (worker, _):
        async with hosted(tmp_path / "stderr", f"verifiers=[{worker}]", "grpc_port=0", "http_port=0") as host:
            ray_folder = host.ray_folder
            outside = listeners()
            exposed = [pid for pid in ray_processes(ray_folder) if open_sockets(pid) & outside]
            assert set(exposed) <= set(host.ready.pids), "only Serve's port between replicas, which asks for a token"
            host.process.kill()
            await host.process.wait()
        await until(lambda: not leftovers(ray_folder), "the reaper to clean up", lambda: str(leftovers(ray_folder)))


@pytest.mark.e2e
async def test_a_host_whose_ray_dies_ends_and_leaves_nothing(tmp_path: Path) -> None:
    async with counting_verifier() as (worker, _):
        async with hosted(tmp_path / "stderr", f"verifiers=[{worker}]", "grpc_port=0", "http_port=0") as host:
            ray_folder = host.ray_folder
            os.kill(raylet_pid(host.ready.pid), signal.SIGKILL)
            assert await bounded(host.process.wait()) == EXIT_FAILED
            assert leftovers(ray_folder) == []
        assert "Ray exited unexpectedly" in log_text(host)


@pytest.mark.e2e
async def test_a_failed_ray_start_exits_with_one_line_and_the_retry_code(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("RAY_OVERRIDE_RESOURCES", '{"object_store_memory": 1}')
    code, errors = await run_host("verifiers=['127.0.0.1:1']", "grpc_port=0", "http_port=0")
    assert (code, len(errors.splitlines())) == (EXIT_RETRY, 1), errors
    assert errors.startswith("paceline router: Ray did not start")


def raylet_pid(pid: int) -> int:
    """The host's raylet."""
    [raylet] = [child.pid for child in psutil.Process(pid).children() if child.name() == "raylet"]
    return int(raylet)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        (("verifiers=[]",), "verifiers: expected at least one verifier"),
        (("replicas=0",), "replicas: expected"),
        (("bogus=1",), "bogus: expected a known field"),
        (("api_keys_file=/nowhere",), "api_keys_file: expected a readable file"),
        (
            ("drafts=['10.0.0.1:1']",),
            "cluster_token_file: a cluster token is required, because a worker",
        ),
        (
            ("http_host=0.0.0.0",),
            "api_keys_file: API keys are required, because http_host is not on loopback",
        ),
    ],
)
async def test_an_invalid_configuration_exits_with_one_line(settings: tuple[str, ...], message: str) -> None:
    code, errors = await run_host("verifiers=['127.0.0.1:1']", *settings)
    assert (code, len(errors.splitlines())) == (EXIT_USAGE, 1)
    assert errors.startswith(f"paceline router: {message}")


@pytest.mark.parametrize("field", ["grpc_port", "http_port"])
@pytest.mark.parametrize("sharing", [False, True])
async def test_an_occupied_port_exits_with_one_line(field: str, sharing: bool) -> None:
    with socket.socket() as taken:
        taken.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, int(sharing))
        taken.bind(("127.0.0.1", 0))
        port = taken.getsockname()[1]
        other = "http_port" if field == "grpc_port" else "grpc_port"
        code, errors = await run_host("verifiers=['127.0.0.1:1']", f"{field}={port}", f"{other}=0")
    assert (code, len(errors.splitlines())) == (EXIT_USAGE, 1)
    assert errors.startswith(f"paceline router: {field}: expected a free port, got '127.0.0.1:{port}'")


async def run_host(*settings: str) -> tuple[int | None, str]:
    process = await asyncio.create_subprocess_exec(*command(*settings), stderr=asyncio.subprocess.PIPE)
    _, errors = await bounded(process.communicate())
    return process.returncode, errors.decode()
