"""Replay workers as real processes that serve gRPC, each also behind a proxy that adds network delay."""

import asyncio
import gc
import queue
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from multiprocessing import get_context
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NamedTuple

import uvloop
from paceline.common.runtime.rpc.server import WorkerServer
from paceline.common.runtime.worker.service import WorkerService
from paceline.draft import service as draft_service
from paceline.engine.fake.engine import fake_tokenizer_files
from paceline.verifier import service as verifier_service

from bench.lib.small_cluster import serving
from bench.round_simulator.events import StepClock
from bench.speculation.replay.engine import DRAFT_CURVE, NETWORK_S, TARGET_CURVE, Curve, draft_engine, target_engine
from bench.speculation.replay.recording import load_recording
from bench.speculation.replay.workers import replay_draft_worker, replay_verifier

HOST = "127.0.0.1"
START_TIMEOUT_S = 120.0
_READ_BYTES = 1 << 16
_MAX_DELAYED_READS = 1024


class Addresses(NamedTuple):
    verifier: str
    draft: str


@contextmanager
def replay_processes(recording: Path) -> Iterator[tuple[Addresses, Addresses]]:
    """Yield the workers' own addresses, and those with network delay."""
    with replay_workers(recording, TARGET_CURVE, DRAFT_CURVE) as direct, network_delay(direct, NETWORK_S) as delayed:
        yield direct, delayed


@contextmanager
def replay_workers(recording: Path, target_curve: Curve, draft_curve: Curve) -> Iterator[Addresses]:
    with (
        verifier_process(recording, target_curve) as verifier,
        _process(partial(_run_worker, recording, draft_curve, is_draft=True)) as draft,
    ):
        yield Addresses(verifier, draft)


def verifier_process(recording: Path, curve: Curve) -> AbstractContextManager[str]:
    return _process(partial(_run_worker, recording, curve, is_draft=False))


@contextmanager
def network_delay(workers: Addresses, round_trip_s: float) -> Iterator[Addresses]:
    """Yield the addresses of proxies that add at least ``round_trip_s``, half in each direction."""
    with (
        _process(partial(_run_proxy, workers.verifier, round_trip_s / 2)) as verifier,
        _process(partial(_run_proxy, workers.draft, round_trip_s / 2)) as draft,
    ):
        yield Addresses(verifier, draft)


@contextmanager
def _process(serve: Callable[[Connection], None]) -> Iterator[str]:
    """Run ``serve`` in a process, and yield the address that it sends."""
    context = get_context("spawn")
    ours, theirs = context.Pipe()
    process = context.Process(target=serve, args=(theirs,), daemon=True)
    process.start()
    theirs.close()
    try:
        if not ours.poll(START_TIMEOUT_S):
            raise TimeoutError("a replay process did not start")
        yield ours.recv()
    finally:
        process.kill()
        process.join()


def _run_worker(recording: Path, curve: Curve, pipe: Connection, *, is_draft: bool) -> None:
    async def serve() -> None:
        recorded = load_recording(recording)
        engine = draft_engine(recorded, StepClock(), curve) if is_draft else target_engine(recorded, curve)
        engine.serve_in_real_time()
        service: WorkerService
        if is_draft:
            service = drafts = draft_service.DraftService(*replay_draft_worker(engine))
            name, add = draft_service.SERVICE_NAME, draft_service.add_to(drafts)
        else:
            core, _, description = replay_verifier(engine)
            service = verifier = verifier_service.VerifierService(core, engine, description, fake_tokenizer_files())
            name, add = verifier_service.SERVICE_NAME, verifier_service.add_to(verifier)
        async with serving(WorkerServer(HOST, 0, services=(name,), add=add), service) as address:
            gc.freeze()  # as a worker does after loading
            pipe.send(address)
            await asyncio.Event().wait()

    uvloop.run(serve())


def _run_proxy(address: str, delay_s: float, pipe: Connection) -> None:
    """Uses threads, because asyncio's timers are only accurate to a millisecond."""
    with socket.create_server((HOST, 0)) as listener:
        pipe.send(f"{HOST}:{listener.getsockname()[1]}")
        while True:
            client, _ = listener.accept()
            upstream = socket.create_connection((HOST, int(address.rpartition(":")[2])))
            for source, sink in ((client, upstream), (upstream, client)):
                sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                delayed: queue.Queue[tuple[float, bytes]] = queue.Queue(_MAX_DELAYED_READS)
                threading.Thread(target=_receive, args=(source, delay_s, delayed), daemon=True).start()
                threading.Thread(target=_send, args=(sink, delayed), daemon=True).start()


def _receive(source: socket.socket, delay_s: float, delayed: queue.Queue[tuple[float, bytes]]) -> None:
    with suppress(OSError):
        while data := source.recv(_READ_BYTES):
            delayed.put((time.perf_counter() + delay_s, data))
    delayed.put((0.0, b""))


def _send(sink: socket.socket, delayed: queue.Queue[tuple[float, bytes]]) -> None:
    with suppress(OSError):
        for due, data in iter(delayed.get, (0.0, b"")):
            time.sleep(max(0.0, due - time.perf_counter()))
            sink.sendall(data)
        sink.shutdown(socket.SHUT_WR)
