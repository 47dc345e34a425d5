"""Finds the control groups whose limits apply to this process."""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

ROOT = Path("/")


class Cgroup(NamedTuple):
    folder: Path  # may not exist
    version: int


def cgroups_of(controller: str, root: Path = ROOT) -> Iterator[Cgroup]:
    """Yield this process's group for a controller, and its ancestors. ``root`` contains proc/ and sys/."""
    for line in read_system_file(root / "proc/self/cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        if controllers and controller not in controllers.split(","):
            continue
        mount = root / "sys/fs/cgroup" / controllers
        if not os.path.isdir(mount):  # a joint mount such as cpu,cpuacct may be named in another order
            mount = root / "sys/fs/cgroup" / controller
        own = Path(path.lstrip("/"))
        # Ancestors' limits apply too, and a container may have its own group mounted at the root.
        for group in (own, *own.parents):
            yield Cgroup(mount / group, version=1 if controllers else 2)


def read_system_file(path: Path) -> str:
    """Return the text of a file in /proc or /sys, or nothing if this system lacks or hides it."""
    try:
        return path.read_text(encoding="utf-8", errors="replace").strip()
    except OSError:
        return ""
