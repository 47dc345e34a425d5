"""A private pod network: a bridge in a new network namespace, and one more namespace for each pod."""

import os
import subprocess
from contextlib import ExitStack

from tests.deploy.control_plane import IPV4
from tests.waiting import PATIENCE_S

NODE_ADDRESS = f"{IPV4}1"


class PodNetwork:
    """Moves the calling thread, and whatever it starts later, into a namespace with no route to the outside."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        descriptor = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
        stack.callback(os.close, descriptor)
        self.outside = f"/proc/{os.getpid()}/fd/{descriptor}"  # the namespace that the run started in
        os.unshare(os.CLONE_NEWNET)
        _ip("link set lo up")
        _ip("link add pods address 02:00:00:00:00:01 up type bridge")  # by default the address changes with the ports
        _ip(f"address add {NODE_ADDRESS}/24 dev pods")

    def attach(self, address: str) -> str:
        """Create a pod's namespace and return its path."""
        link = f"pod{address.removeprefix(IPV4)}"
        name = f"paceline-{os.getpid()}-{link}"
        _ip(f"netns add {name}")
        self._stack.callback(_ip, f"netns delete {name}")
        _ip(f"link add {link} master pods up type veth peer name eth0 netns {name}")
        for command in ("link set lo up", "link set eth0 up", f"address add {address}/24 dev eth0"):
            _ip(f"-netns {name} {command}")
        return f"/run/netns/{name}"


def _ip(command: str) -> None:
    subprocess.run(["ip", *command.split()], check=True, timeout=PATIENCE_S)
