"""The cgroups that contain the node. The code for cgroup v2 has never run."""

import os
import subprocess
import time
from contextlib import suppress
from pathlib import Path

from tests.node.layout import MEMORY_GIB

MOUNT = Path("/sys/fs/cgroup")
V2_CONTROLLERS = {"cpu", "cpuset", "memory", "pids"}  # which the kubelet requires
REMOVAL_TIMEOUT_S = 60.0


def is_v2() -> bool:
    return (MOUNT / "cgroup.controllers").exists()


def _hierarchies() -> dict[str, str]:
    """Return this process's cgroup in each hierarchy, by the hierarchy's controllers. Those of v2 are empty."""
    lines = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
    return {controllers: path.lstrip("/") for _, controllers, path in lines}


def _mount_point(controllers: str) -> Path:
    return MOUNT / (controllers.removeprefix("name=") or "unified")


def parents() -> list[Path]:
    """Return the cgroups beneath which the node can have its own. The list is empty if there are none."""
    own = _hierarchies()
    if not is_v2():
        found = [_mount_point(controllers) / path for controllers, path in own.items()]
        return [path for path in found if path.is_dir()] if "memory" in own else []
    # In v2, a cgroup with processes cannot give controllers to its children, so this is usually an ancestor.
    for path in (Path(own[""]), *Path(own[""]).parents):
        if set((MOUNT / path / "cgroup.subtree_control").read_text().split()) >= V2_CONTROLLERS:
            return [MOUNT / path]
    return []


def create(group: Path) -> None:
    group.mkdir()
    for name in ("memory.limit_in_bytes", "memory.max"):
        if (group / name).exists():
            (group / name).write_text(str(MEMORY_GIB << 30))
    for name in ("cpuset.cpus", "cpuset.mems"):
        if (group / name).exists() and not is_v2():  # v1 starts them empty
            (group / name).write_text((group.parent / name).read_text())


def join(group: Path) -> None:
    (group / "cgroup.procs").write_text(str(os.getpid()))


def remove(group: Path) -> None:
    """Remove a cgroup and its children, as soon as the kernel has ended their processes."""
    deadline = time.monotonic() + REMOVAL_TIMEOUT_S
    while group.exists():
        if time.monotonic() > deadline:
            raise TimeoutError(f"{group} still has processes")
        for folder, _, _ in group.walk(top_down=False):
            with suppress(OSError):
                folder.rmdir()
        time.sleep(0.05)


def mount_own(*, v2: bool) -> None:
    """Mount the hierarchies inside a new cgroup namespace, where the node's cgroups are their roots."""
    if v2:
        subprocess.run(["mount", "--types=cgroup2", "none", MOUNT], check=True)
        (MOUNT / "init").mkdir()
        for pid in (MOUNT / "cgroup.procs").read_text().split():
            (MOUNT / "init/cgroup.procs").write_text(pid)
        controllers = (MOUNT / "cgroup.controllers").read_text().split()
        (MOUNT / "cgroup.subtree_control").write_text(" ".join(f"+{name}" for name in controllers))
        return
    subprocess.run(["mount", "--types=tmpfs", "none", MOUNT], check=True)
    for controllers in _hierarchies():
        (point := _mount_point(controllers)).mkdir()
        options = f"none,{controllers}" if controllers.startswith("name=") else controllers
        kind = ["--types=cgroup", f"--options={options}"] if controllers else ["--types=cgroup2"]
        subprocess.run(["mount", *kind, "none", point], check=True)
