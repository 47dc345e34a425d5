"""The first process of a container inherits every orphan, such as those of a crashed router, and must reap them."""

import asyncio
import os
from contextlib import suppress

import psutil

REAP_INTERVAL_S = 2.0


async def reap_orphans() -> None:
    """Reap only those that stay zombies for an interval, since asyncio needs the exit codes of its own children."""
    previous: set[psutil.Process] = set()
    while True:
        zombies = await asyncio.to_thread(_zombie_children)
        for process in zombies & previous:
            with suppress(ChildProcessError):
                os.waitpid(process.pid, os.WNOHANG)  # noqa: ASYNC222  # it does not block
        previous = zombies
        await asyncio.sleep(REAP_INTERVAL_S)


def _zombie_children() -> set[psutil.Process]:
    zombies = set()
    with suppress(psutil.Error):  # one has just been reaped; the next pass finds the rest
        for child in psutil.Process().children():
            if child.status() == psutil.STATUS_ZOMBIE:
                zombies.add(child)
    return zombies
