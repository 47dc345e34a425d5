"""Ports held before anybody serves on them.

A service holds its port by a bound socket that does not listen, and listens beside it, with SO_REUSEPORT, when it can
serve: so others know its address while it loads, and a taken port is an error at once. Whoever restarts a service holds
its ports, too: another user who got one meanwhile would be sent what is meant for the service, secrets included.
Replicas of a router listen on one port in the same way: the kernel spreads the connections, and those of a replica that
died come back to the others. SO_REUSEPORT also shares a port, silently, with all else of this user that sets it, so
whoever takes a port makes sure first that it is free.
"""

from __future__ import annotations

import ipaddress
import resource
import socket

from paceline.nouns.errors import InvalidRequest


def bracketed(host: str) -> str:
    """A host as it stands before a colon and a port."""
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
    """Whether an address stands for all of this machine's."""
    return host.strip("[]") in {"0.0.0.0", "::"}  # noqa: S104  # nothing is bound here


def affordable(connections: int, *, share: int) -> int:
    """So many connections, but no more than one in ``share`` of the files this process may have open."""
    files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return connections if files == resource.RLIM_INFINITY else min(connections, files // share)


class Reservation:
    """A port held, not listened on, from construction to ``close``.

    Args:
        held: whoever started this process holds it already.

    Raises:
        InvalidRequest: naming the configuration's field, if the port is taken or the address is not ours.
    """

    def __init__(self, field: str, host: str, port: int, *, held: bool = False) -> None:
        self.host = host
        try:
            if port and not held:
                _bind(host, port, socket.SO_REUSEADDR).close()  # fails if anyone holds it, sharing or not
            # Without SO_REUSEADDR: with it, another host's check above would pass over a socket that doesn't listen.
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
        """Let others have the port."""
        self._socket.close()


def require_free(field: str, host: str, port: int) -> None:
    """Raise InvalidRequest if a port asked for is taken; 0 asks for any."""
    Reservation(field, host, port).close()


def shared_socket(host: str, port: int) -> socket.socket:
    """A socket bound to a reserved port, to listen on beside others. Raises OSError."""
    return _bind(host, port, socket.SO_REUSEPORT, socket.SO_REUSEADDR)


def _bind(host: str, port: int, *options: int) -> socket.socket:
    family, kind, protocol, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    bound = socket.socket(family, kind, protocol)
    try:
        for option in options:
            bound.setsockopt(socket.SOL_SOCKET, option, 1)
        bound.bind(address)
    except OSError:
        bound.close()
        raise
    return bound
