"""Tells what kind of storage holds a folder, from Linux's mount table."""

import os
import re
from dataclasses import dataclass
from pathlib import Path

MOUNT_TABLE = Path("/proc/self/mountinfo")
_TEMPORARY = {"tmpfs": "in memory", "ramfs": "in memory", "overlay": "in a container's writable layer"}
_LOCAL = {"bcachefs", "btrfs", "ext2", "ext3", "ext4", "f2fs", "xfs", "zfs", *_TEMPORARY}
_ENTRY = re.compile(r"^\d+ \d+ \S+ (\S+) (\S+) .*? - (\S+)", re.MULTILINE | re.ASCII)
_ESCAPE = re.compile(r"\\([0-7]{3})")


@dataclass(frozen=True, slots=True)
class Mount:
    file_system: str = ""  # empty if unknown
    root: str = ""  # the folder of that file system that is mounted

    @property
    def is_local(self) -> bool:
        """False if other machines may have it mounted too."""
        return self.file_system in _LOCAL

    @property
    def temporary_place(self) -> str:
        """Where the files are, if they are lost with the container or at a reboot; otherwise empty."""
        if "/kubernetes.io~empty-dir/" in self.root:
            return "in an emptyDir volume"
        return _TEMPORARY.get(self.file_system, "")


def mount_of(folder: Path, table: Path = MOUNT_TABLE) -> Mount:
    """Return the mount that holds a folder, which need not exist yet."""
    try:
        entries = _ENTRY.findall(os.fsdecode(table.read_bytes()))
    except OSError:
        return Mount()
    mounts = {  # a later mount hides an earlier one at the same point
        Path(_ESCAPE.sub(lambda match: chr(int(match[1], 8)), point)): Mount(file_system, root)
        for root, point, file_system in entries
    }
    real = Path(os.path.realpath(folder))
    return next((mounts[path] for path in (real, *real.parents) if path in mounts), Mount())
