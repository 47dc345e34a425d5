"""Runs the node until its standard input closes or SIGTERM arrives, and then removes its cgroups and files.

It has a session of its own, so it also cleans up after an owner that was killed. If the keeper itself is killed, the
kernel ends the node, and the next keeper removes the empty cgroups and the files.
"""

import fcntl
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from tests.node import cgroups
from tests.node.layout import Layout

_UNSHARE = "unshare --cgroup --ipc --mount --net --pid --uts --fork --kill-child --mount-proc"


def _remove_leftovers(layout: Layout) -> None:

    record = layout.folder / "cgroups"
    for group in record.read_text().splitlines() if record.exists() else ():
        cgroups.remove(Path(group))
    for path in set(layout.folder.iterdir()) - {layout.lock}:
        shutil.rmtree(path) if path.is_dir() else path.unlink()


def _on_signals(handler: Callable[..., None]) -> None:
    for number in (signal.SIGTERM, signal.SIGCHLD):  # the only child is the node
        signal.signal(number, handler)


def main(layout: Layout) -> None:
    _on_signals(lambda *_: sys.exit())
    layout.folder.mkdir(0o700, parents=True, exist_ok=True)
    with layout.lock.open("a") as lock, ExitStack() as stack:
        fcntl.flock(lock, fcntl.LOCK_EX)
        layout.lock.write_text(str(os.getpid()))
        _remove_leftovers(layout)
        stack.callback(shutil.rmtree, layout.folder)
        stack.callback(_remove_leftovers, layout)
        groups = [parent / layout.label for parent in cgroups.parents()]
        (layout.folder / "cgroups").write_text("\n".join(map(str, groups)))
        for group in groups:
            cgroups.create(group)
        init = [sys.executable, "-m", "tests.node.init", str(layout.ip_version)]
        node = subprocess.Popen(
            ["setpriv", "--pdeathsig=KILL", *_UNSHARE.split(), *init],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            preexec_fn=lambda: [cgroups.join(group) for group in groups],  # noqa: PLW1509 (there is only one thread)
        )
        stack.enter_context(node)
        stack.callback(node.kill)
        stack.callback(layout.ready.unlink, missing_ok=True)
        stack.callback(_on_signals, lambda *_: None)
        sys.stdin.read()


if __name__ == "__main__":
    main(Layout(int(sys.argv[1])))
