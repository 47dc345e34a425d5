"""Address helpers and port reservation.

A service reserves its port with a bound, non-listening socket, and listens on a second SO_REUSEPORT socket once it is
ready. Its address is therefore known while it loads, and a port conflict fails immediately. A supervisor also holds the
ports across restarts; otherwise another user could take one and receive the service's traffic, including secrets.

Router replicas share a port the same way: the kernel balances connections, and clients of a dead replica reconnect to
the others. SO_REUSEPORT silently shares with any process of the same user, so reserving first checks that the port is
free.
"""

import ipaddress
import resource
import socket

from paceline.common.types.errors import InvalidRequest


def bracketed(host: str) -> str:
    return f"[{host}]" if ":" in host else host


def authority(host: str, port: int) -> str:
    """host:port, with the brackets an IPv6 address needs."""
    return f"{bracketed(host)}:{port}"


def host_of(address: str) -> str:
    """The host of a host:port, without brackets."""
    return address.rpartition(":")[0].strip("[]")


def is_loopback(host: str) -> bool:
    """Whether only this machine can reach an address."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def is_everywhere(host: str) -> bool:
    return host.strip("[]") in {"0.0.0.0", "::"}  # noqa: S104  # nothing is bound here


def cap_by_open_files(connections: int, *, share: int) -> int:
    """Cap a connection limit at 1/``share`` of the process's open-file limit."""
    files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return connections if files == resource.RLIM_INFINITY else min(connections, files // share)


class Reservation:
    """Holds a port, without listening on it, until ``close``.

    Args:
        held: The parent process already holds the port.

    Raises:
        InvalidRequest: The port is taken or the address is not local. The error names the config ``field``.
    """

    def __init__(self, field: str, host: str, port: int, *, held: bool = False) -> None:
        self.host = host
        try:
            if port and not held:
                _bind(host, port, socket.SO_REUSEADDR).close()  # fails if the port is bound, even as shared
            # No SO_REUSEADDR here: it would hide this non-listening socket from another process's check above.
            self._socket = _bind(host, port, socket.SO_REUSEPORT)
        except OSError as error:
            hint = f"{error.strerror or error}; choose another port, or 0 for a free one"
            raise InvalidRequest(field, expected="a free port", got=authority(host, port), hint=hint) from None
        self.port: int = self._socket.getsockname()[1]

    @property
    def address(self) -> str:
        """host:port"""
        return authority(self.host, self.port)

    def close(self) -> None:
        self._socket.close()


def require_free(field: str, host: str, port: int) -> None:
    """Raise InvalidRequest if the port is taken. Port 0 means any free port."""
    Reservation(field, host, port).close()


def shared_socket(host: str, port: int) -> socket.socket:
    """Bind a listener's socket to a reserved port. Raises OSError."""
    return _bind(host, port, socket.SO_REUSEPORT, socket.SO_REUSEADDR)


def _bind(host: str, port: int, *options: int) -> socket.socket:
    family, kind, protocol, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    both_families = family == socket.AF_INET6 and is_everywhere(host)  # as in gRPC, "::" includes IPv4
    if both_families and not socket.has_dualstack_ipv6():  # as on a node booted with ipv6.disable=1
        return _bind("0.0.0.0", port, *options)  # noqa: S104  # the caller asked for every interface
    bound = socket.socket(family, kind, protocol)
    try:
        if both_families:
            bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        for option in options:
            bound.setsockopt(socket.SOL_SOCKET, option, 1)
        bound.bind(address)
    except OSError:
        bound.close()
        raise
    return bound
