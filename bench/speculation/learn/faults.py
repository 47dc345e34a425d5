"""Bad versions, kills and a full disk."""

import asyncio
import itertools
import os
import shutil
import subprocess
import tempfile
from argparse import Namespace
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from paceline.drafters.hidden import checkpoint
from paceline.drafters.versions.folder import LearningFolder, checksum
from paceline.drafters.versions.state import Version
from paceline.local.spec import SHIPPED
from paceline.training.learner.run import CycleResult, Run

from bench.lib import stats
from bench.lib.arguments import mixed
from bench.speculation.learn.cluster import (
    DRAFTER_ALONE,
    LEARNING,
    NEW_DOMAIN,
    STATIC,
    LearningCluster,
    learning_cluster,
)

MAX_TOKENS = 32
_REQUESTS = 96
_STEP_TIMEOUT_S = 600.0


async def run(_: Namespace) -> bool:
    familiar, new = mixed(16), NEW_DOMAIN["served"][-16:]
    with _small_disk() as disk:
        settings = f"learner.min_new_tokens={_REQUESTS * MAX_TOKENS * 9 // 10}"
        async with learning_cluster(disk / "learn", MAX_TOKENS, settings) as cluster:
            corrupt = await _try_bad_version(cluster, familiar, is_corrupt=True)
            worse = await _try_bad_version(cluster, familiar, is_corrupt=False)
            await _interrupt_a_cycle(cluster, disk, new)
            learned = await _fate(cluster, new)
            bars = {
                f"a corrupt version is not promoted: {corrupt}": corrupt == "corrupt",
                f"a worse version is not promoted: {worse}": worse == "rolled_back",
                f"the interrupted cycle's version is promoted: {learned}": learned == "serving",
            }
            return all([stats.bars(bars), await cluster.check_outputs(familiar + new), cluster.check_consent()])


async def _try_bad_version(cluster: LearningCluster, texts: list[str], *, is_corrupt: bool) -> str:
    """Hand the loop a finished cycle whose drafter claims to be excellent."""
    cycle = cluster.folder.read().cycle
    staged = Run(LearningFolder(cluster.folder.root.parent / "staged"), cycle)
    tensors = checkpoint.read_tensors(SHIPPED["demo"])
    if not is_corrupt:
        tensors["norm.weight"] = -tensors["norm.weight"]
    checkpoint.write(staged.drafter, checkpoint.read_config_json(SHIPPED["demo"]), tensors)
    version = Version(
        model_id=f"learned-{cycle}-bad", checksum=checksum(staged.drafter), tenants=(LEARNING,), held_out_tau=5
    )
    if is_corrupt:
        with (staged.drafter / checkpoint.WEIGHTS).open("r+b") as file:
            file.seek(1 << 20)
            file.write(bytes(4096))
    (staged.path / CycleResult.file_name).write_text(CycleResult(message="", version=version).model_dump_json())
    staged.path.rename(Run(cluster.folder, cycle).path)
    await _until(lambda: cluster.folder.read().cycle > cycle)
    return await _fate(cluster, texts)


async def _fate(cluster: LearningCluster, texts: list[str]) -> str:
    """Serve until the newest version is no longer a canary."""
    prompts = itertools.cycle(texts)
    async with asyncio.timeout(_STEP_TIMEOUT_S):
        while (version := cluster.folder.read().versions[-1]).state == "canary":
            await cluster.ask(LEARNING, next(prompts), DRAFTER_ALONE)
    print(f"{version.model_id} {version.state}: {version.reason}", flush=True)
    return version.state


async def _interrupt_a_cycle(cluster: LearningCluster, disk: Path, texts: list[str]) -> None:
    folder, served = cluster.folder, NEW_DOMAIN["served"][:_REQUESTS]
    run = Run(folder, folder.read().cycle)

    async def kill(stage: str, service: str = "learner") -> None:
        requests = asyncio.create_task(cluster.ask_all(LEARNING, texts[:4]))
        await asyncio.sleep(0.1)
        running = cluster.running
        (running.router_replica() if service == "router" else running.service_processes()[service]).kill()
        await requests
        print(f"killed the {service} while {stage}", flush=True)

    await cluster.ask_all(STATIC, texts, salted=False, concurrency=16)
    await cluster.ask_all(LEARNING, served[:32], salted=False, concurrency=32)
    await kill("waiting for traffic")
    await cluster.ask_all(LEARNING, served[32:], salted=False, concurrency=32)
    await _until(lambda: run.progress().startswith("computing"))
    await kill("computing hidden states")
    await _until(lambda: run.progress().startswith("training"))
    cycle = cluster.running.service_processes()["learner.cycle"]
    with _filled(disk):
        await cluster.ask_all(LEARNING, texts[:4], salted=False)
        await _until(lambda: not cycle.is_running())
        await asyncio.sleep(6)  # the router tries to write, too
        await cluster.ask_all(LEARNING, texts[:4])
    print("filled the disk until the cycle failed", flush=True)
    run.report("")
    await _until(lambda: run.progress().startswith("training"))
    await kill("training")
    await _until(lambda: run.progress().startswith("evaluating"))
    await kill("evaluating")
    await _until(lambda: not run.path.exists())
    for service in ("learner", "draft", "router"):
        await kill("the canary ran", service)


async def _until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(_STEP_TIMEOUT_S):
        while not condition():  # noqa: ASYNC110  # other processes change it
            await asyncio.sleep(0.05)


@contextmanager
def _small_disk() -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as folder:
        if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=2g", "tmpfs", folder], check=False).returncode:
            raise SystemExit("cannot mount a tmpfs: run under `unshare --map-root-user --mount`, or pass --cases shift")
        try:
            yield Path(folder)
        finally:
            subprocess.run(["umount", "--lazy", folder], check=True)


@contextmanager
def _filled(disk: Path) -> Iterator[None]:
    with tempfile.TemporaryFile(dir=disk, buffering=0) as file:
        with suppress(OSError):
            while shutil.disk_usage(disk).free:
                os.write(file.fileno(), bytes(1 << 24))
        yield
