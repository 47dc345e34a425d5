"""The node's addresses, its folder, and what its containers see of this machine."""

import sys
import sysconfig
import zlib
from dataclasses import dataclass
from ipaddress import ip_network
from pathlib import Path

from paceline.common.runtime.machine.ports import authority
from paceline.engine.loader.cache_folder import cache_root

ROOT = Path(__file__).resolve().parents[2]
TOOLS = (ROOT / ".tools").resolve()
SEARCH_PATH = ":".join(
    [*(f"{TOOLS}/{name}/bin" for name in ("kubernetes", "containerd", "helm")), "/usr/sbin", "/sbin"]
)
NAME = "paceline-node"  # of the node and of its context
NAMESPACE = "llm"
MEMORY_GIB = 16
PRIVATE_FOLDERS = ("/run", "/var/lib", "/var/log")
"""The kubelet and containerd have fixed paths in these, so the node gets empty ones."""

_CACHE = cache_root().absolute() / "bench"  # read before the node changes $HOME
_PACKAGES = Path(sysconfig.get_path("purelib")).resolve()
TORCH = "/machine/torch"
MOUNTS = {
    "/machine/usr": Path("/usr"),
    "/machine/python": Path(sys.base_prefix),
    "/machine/packages": _PACKAGES,
    "/machine/checkout": ROOT,
    "/machine/tools": TOOLS,
} | {f"{TORCH}/{name}": _PACKAGES / name for name in ("torch", "torchgen", "functorch", "nvidia")}
"""Every container gets these read-only. The restricted Pod Security Standard would not allow them as volumes."""


@dataclass(frozen=True, slots=True)
class Layout:
    """A checkout can run one node for each IP version."""

    ip_version: int = 4

    @property
    def label(self) -> str:
        return f"{NAME}-{zlib.crc32(bytes(ROOT)):08x}-ipv{self.ip_version}"

    @property
    def folder(self) -> Path:
        return _CACHE / self.label

    @property
    def lock(self) -> Path:
        """The keeper locks this file, which holds its process id."""
        return self.folder / "keeper"

    @property
    def ready(self) -> Path:
        return self.folder / "ready"

    @property
    def kubeconfig(self) -> Path:
        return self.folder / "kubeconfig"

    @property
    def pod_range(self) -> str:
        return "10.88.0.0/24" if self.ip_version == 4 else "fd88::/112"

    @property
    def service_range(self) -> str:
        return "10.89.0.0/24" if self.ip_version == 4 else "fd89::/112"

    @property
    def address(self) -> str:
        return str(ip_network(self.pod_range)[1])

    @property
    def api_service_address(self) -> str:
        return str(ip_network(self.service_range)[1])

    @property
    def api_url(self) -> str:
        return f"https://{authority(self.address, 6443)}"
