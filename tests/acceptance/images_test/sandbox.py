"""Options with which bubblewrap stands in for a container runtime."""

import os
import ssl
from pathlib import Path

from tests.acceptance.images_test.build import Image
from tests.deploy.helm import tool

_HUB_VARIABLES = ("HF_HUB_", "HF_ENDPOINT", "HTTPS_PROXY", "NO_PROXY")  # prefixes
_CA_BUNDLE = "/etc/ssl/certs/ca-certificates.crt"
_SHM_BYTES = 64 << 20  # the default of Docker and Kubernetes


def bubblewrap(image: Image, hostname: str, etc: Path) -> list[str]:
    """Return the start of a command that runs as process 1 in the image, with the name resolution of ``etc``."""
    return [
        *(tool("bwrap"), "--die-with-parent", "--as-pid-1"),
        *("--unshare-pid", "--unshare-ipc", "--unshare-uts", "--hostname", hostname),
        *("--bind", str(image.root), "/", "--chdir", "/", "--proc", "/proc", "--ro-bind", "/sys", "/sys"),
        *("--dev", "/dev", "--perms", "1777", "--size", str(_SHM_BYTES), "--tmpfs", "/dev/shm"),
        *("--ro-bind", str(etc / "hosts"), "/etc/hosts"),
        *("--ro-bind", str(etc / "resolv.conf"), "/etc/resolv.conf"),
    ]


def hub_access() -> tuple[list[str], dict[str, str]]:
    """Return the mounts and variables with which a container reaches the model hub as this machine does."""
    environment = {name: value for name, value in os.environ.items() if name.upper().startswith(_HUB_VARIABLES)}
    if bundle := ssl.get_default_verify_paths().cafile:
        return ["--ro-bind", bundle, _CA_BUNDLE], environment | {"SSL_CERT_FILE": _CA_BUNDLE}
    return [], environment
