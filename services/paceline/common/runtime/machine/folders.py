"""Temporary folders that must last as long as a service, although the system deletes old temporary files."""

import errno
import fcntl
import os
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path


def restore_private_folder(path: Path) -> None:
    """Create a folder again if it was deleted. Raises OSError, also if another user has taken its name meanwhile."""
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    status = path.lstat()
    if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.geteuid():
        raise PermissionError(errno.EPERM, "replaced by a link or by another user's folder", str(path))


@contextmanager
def marked_in_use(path: Path) -> Iterator[None]:
    """Lock a folder, which makes systemd-tmpfiles skip everything in it."""
    with ExitStack() as stack:
        with suppress(OSError):  # not every file system has locks
            descriptor = os.open(path, os.O_RDONLY)
            stack.callback(os.close, descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        yield
