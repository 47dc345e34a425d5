"""Says why a machine cannot run the node."""

import os
import shutil
import subprocess
from pathlib import Path

from tests.node import cgroups
from tests.node.layout import MOUNTS, PRIVATE_FOLDERS, SEARCH_PATH, Layout

_PROGRAMS = {
    "run `make tools`, which needs micromamba and apt": ("kubelet", "etcd", "coredns", "runc", "containerd", "helm"),
    "run .ci/install": ("ip", "iptables", "openssl", "unshare"),
}


def obstacle(layout: Layout) -> str | None:
    """Return the first reason, with its remedy, or None if the node can run."""
    if os.geteuid():
        return "it needs root, to create namespaces and cgroups"
    for remedy, programs in _PROGRAMS.items():
        if missing := [name for name in programs if not shutil.which(name, path=f"{SEARCH_PATH}:{os.environ['PATH']}")]:
            return f"it needs {', '.join(missing)}; {remedy}"
    for path in (layout.folder, *MOUNTS.values()):
        if any(map(path.is_relative_to, PRIVATE_FOLDERS)):
            return f"it hides {', '.join(PRIVATE_FOLDERS)}, but needs {path}; move that elsewhere"
    return _kernel_obstacle()


def _kernel_obstacle() -> str | None:
    if subprocess.run(["unshare", "--mount", "--net", "true"], capture_output=True, check=False).returncode:
        return "root may not create namespaces here; use a virtual machine or a privileged container"
    parents = cgroups.parents()
    if not parents or not all(os.access(parent, os.W_OK) for parent in parents):
        return f"it needs a writable {cgroups.MOUNT} with the controllers {', '.join(sorted(cgroups.V2_CONTROLLERS))}"
    if not Path("/proc/sys/net/bridge").exists():
        return "Services need the kernel's bridge filter; run `modprobe br_netfilter`"
    return None
