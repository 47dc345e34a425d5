"""A network namespace that has only loopback, so that no agent can reach anything but the test's server."""

import os
import shutil
import sys

import psutil

_UNSHARE = ("unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh")
_ENTERED = "PACELINE_TEST_NETWORK_NAMESPACE"


def enter_namespace() -> None:
    """Restart this program in a new network namespace, unless it has already done so."""
    if _ENTERED in os.environ:
        return
    if missing := [program for program in ("unshare", "ip") if shutil.which(program) is None]:
        raise SystemExit(f"Agents run only in a Linux network namespace, which needs {' and '.join(missing)}.")
    command = [*_UNSHARE, sys.executable, *sys.orig_argv[1:]]
    os.execvpe(command[0], command, {**os.environ, _ENTERED: "1"})


def require_only_loopback() -> None:
    """Raise RuntimeError if this process can use another network interface."""
    # Some kernels put unconfigured tunnel devices into every new namespace.
    if others := sorted(name for name, state in psutil.net_if_stats().items() if state.isup and name != "lo"):
        raise RuntimeError(f"expected only the loopback interface, got {', '.join(others)}")
