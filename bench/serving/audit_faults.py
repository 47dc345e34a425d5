"""Serves streams while the audit log's disk fails. ``bench audit`` runs it in a mount namespace of its own."""

import asyncio
import logging
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Literal, NamedTuple

from paceline.common.config.router import AuditConfig, RouterConfig
from paceline.local.cluster import LocalWorkers
from paceline.local.spec import ClusterSpec
from paceline.router.audit.chain import is_being_written, list_log_files
from paceline.router.audit.reading import read_responses
from paceline.router.audit.verification import verify
from paceline.router.grpc.service import grpc_ingress
from paceline.router.router import Router
from paceline.router.tenants.auth import OPEN
from paceline_client import AsyncClient, PacelineError

from bench.lib import stats
from bench.lib.polling import wait_until

COMMAND = ("unshare", "--map-root-user", "--mount", sys.executable, "-m", __name__)
STREAMS = 8
TIMEOUT_S = 3.0  # of a request, which `block` holds back for this long

Fault = Callable[[Path], AbstractContextManager[None]]


class Delivery(NamedTuple):
    request_id: str
    position: int
    token_id: int | None


def recorded_tokens(folder: Path) -> set[Delivery]:
    if not list_log_files(folder):
        return set()
    return {
        Delivery(response.request["request_id"], token.index, token.id)
        for response in read_responses(folder, lambda _: True)
        for token in response.tokens()
    }


@contextmanager
def mounted(folder: Path, *options: str) -> Iterator[None]:
    folder.mkdir(exist_ok=True)
    subprocess.run(["mount", *options, folder], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", folder], check=True)


@contextmanager
def full_disk(folder: Path) -> Iterator[None]:
    with suppress(OSError), (folder / "filler").open("wb", buffering=0) as filler:
        while True:
            filler.write(bytes(4096))
    yield
    (folder / "filler").unlink()


@contextmanager
def deleted_file(folder: Path) -> Iterator[None]:
    for path in folder.glob("*.log"):
        path.unlink()
    yield


def read_only_folder(folder: Path) -> AbstractContextManager[None]:
    return mounted(folder, "--bind", "-o", "ro", str(folder))


@contextmanager
def read_only_folder_without_file(folder: Path) -> Iterator[None]:
    with deleted_file(folder), read_only_folder(folder):
        yield


class Scenario(NamedTuple):
    fault: Fault
    lasts_until_stop: bool
    loses: bool


SCENARIOS = {
    "a full disk that is freed": Scenario(full_disk, lasts_until_stop=False, loses=False),
    "a full disk until the router stops": Scenario(full_disk, lasts_until_stop=True, loses=True),
    "a deleted file": Scenario(deleted_file, lasts_until_stop=False, loses=True),
    "a read-only folder that is repaired": Scenario(read_only_folder, lasts_until_stop=False, loses=False),
    "a read-only folder without a file": Scenario(read_only_folder_without_file, lasts_until_stop=True, loses=True),
}


async def check(name: str, mode: Literal["degrade", "block"], workers: LocalWorkers, folder: Path) -> bool:
    """Inject the fault under running streams, then start more streams."""
    scenario = SCENARIOS[name]
    delivered: dict[Delivery, bool] = {}  # whether it was marked
    audit = AuditConfig(folder=str(folder), on_write_error=mode)
    config = RouterConfig(verifiers=workers.verifiers, cluster_token_file=workers.cluster_token_file, audit=audit)
    router = await Router.connect(config)
    server = grpc_ingress(router, OPEN, "127.0.0.1", 0, max_calls=256, shared=False)
    async with AsyncClient(f"127.0.0.1:{await server.start()}", timeout=TIMEOUT_S) as client:

        async def stream(request_id: str, max_tokens: int) -> None:
            with suppress(PacelineError):
                async with client.stream("Once", max_tokens=max_tokens, request_id=request_id) as chunks:
                    async for chunk in chunks:
                        delivered.update({Delivery(request_id, t.index, t.id): chunk.unaudited for t in chunk.tokens})

        running = asyncio.gather(*(stream(f"before-{index}", 60) for index in range(STREAMS)))
        await stream("short", 10)
        with ExitStack() as fault:
            time.sleep(0.2)  # noqa: ASYNC251  # Lets a write finish while no other can start.
            recorded_before = recorded_tokens(folder)
            fault.enter_context(scenario.fault(folder))
            await asyncio.gather(running, *(stream(f"during-{index}", 30) for index in range(STREAMS)))
            if not scenario.lasts_until_stop:
                fault.close()
                await stream("after", 10)
            await server.stop(0)
            await router.close()
    # A real router's exit unlocks its file. This one's writer thread may still be in a failing write.
    await wait_until(lambda: not any(map(is_being_written, folder.glob("*.log"))), "the router to unlock its log")
    recorded = recorded_tokens(folder)
    missing = delivered.keys() - recorded
    # A token cannot be marked for a record that is deleted after it was sent.
    silent = [token for token in missing - recorded_before if not delivered[token]]
    files = verify(folder, folder / "anchors")
    statuses = sorted({file.status for file in files} - {"intact"})
    num_marked = sum(delivered.values())
    print(f"{name}, {mode}: {len(delivered)} tokens delivered, {num_marked} marked, {len(missing)} not in the log")
    reported = statuses == ["lost"] if scenario.loses else not (statuses or missing)
    return stats.bars(
        {
            f"  neither recorded nor marked: {len(silent)}": bool(delivered) and not silent,
            f"  verification reports {', '.join(statuses) or 'intact'}:": reported,
            **({"  none is sent unaudited:": not num_marked} if mode == "block" else {}),
        }
    )


async def main(folder: Path) -> bool:
    met = True
    async with LocalWorkers(ClusterSpec(model="fake:step_ms=5,eos=0", drafts=0, threads=1)) as workers:
        for name in SCENARIOS:
            for mode in ("degrade", "block"):
                with mounted(folder, "-t", "tmpfs", "-o", "size=4m", "tmpfs"):
                    met &= await check(name, mode, workers, folder)
    return met


if __name__ == "__main__":
    logging.disable(logging.ERROR)  # The faults cause the expected errors.
    sys.exit(0 if asyncio.run(main(Path(sys.argv[1]))) else 1)
