"""Prepares the node's new namespaces, so that nothing in them can change the machine or reach its network."""

import socket
import subprocess
from pathlib import Path

from tests.node import cgroups
from tests.node.layout import NAME, PRIVATE_FOLDERS, Layout

BRIDGE = "pods"
# The kubelet insists on these values, which belong to the whole machine. It gets files that show them instead.
KUBELET_SYSCTLS = {
    "kernel/keys/root_maxbytes": 25_000_000,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
}


def _run(*command: object) -> None:
    subprocess.run(list(map(str, command)), check=True)


def _cover(target: str, text: str) -> None:
    (file := Path("/run") / target.replace("/", "-")).write_text(text)
    _run("mount", "--bind", file, target)


def isolate_files(layout: Layout) -> None:
    v2 = cgroups.is_v2()
    resolver_folder = Path("/etc/resolv.conf").resolve().parent
    _run("mount", "--types=sysfs", "--read-only", "none", "/sys")
    cgroups.mount_own(v2=v2)
    for folder in PRIVATE_FOLDERS:
        (own := layout.folder / "private" / Path(folder).name).mkdir(parents=True)
        _run("mount", "--bind", own, folder)
    for folder in ("/proc/sys", "/proc/sys/net"):  # only the latter belongs to a namespace, and stays writable
        _run("mount", "--bind", folder, folder)
    _run("mount", "--options=remount,bind,ro", "/proc/sys")
    for name, value in KUBELET_SYSCTLS.items():
        _cover(f"/proc/sys/{name}", f"{value}\n")
    if resolver_folder.is_relative_to("/run"):  # systemd-resolved's link would dangle
        resolver_folder.mkdir(parents=True, exist_ok=True)
        Path("/etc/resolv.conf").touch()
    _cover("/etc/resolv.conf", f"nameserver {layout.address}\n")
    _cover("/etc/hosts", f"127.0.0.1 localhost\n{layout.address} {NAME}\n")
    _run("mount", "--make-rshared", "/")  # for volumes; unshare has already detached these mounts from the machine's
    socket.sethostname(NAME)


def create_network(layout: Layout) -> None:
    """Create the pods' bridge. It is the only interface, and there is no default route."""
    ipv4 = layout.ip_version == 4
    _run("ip", "link", "set", "lo", "up")
    # Without a fixed address, a bridge takes that of a pod, and changes it when the pod goes.
    _run("ip", "link", "add", BRIDGE, "up", "address", "02:00:00:00:88:01", "type", "bridge")
    prefix_length = layout.pod_range.partition("/")[2]
    _run("ip", "address", "add", f"{layout.address}/{prefix_length}", "dev", BRIDGE, *(() if ipv4 else ["nodad"]))
    _run("ip", "route", "add", layout.service_range, "dev", BRIDGE)
    forwarding, tables = ("ipv4/ip_forward", "iptables") if ipv4 else ("ipv6/conf/all/forwarding", "ip6tables")
    for name in (forwarding, f"bridge/bridge-nf-call-{tables}"):
        Path("/proc/sys/net", name).write_text("1")
