"""Which of this process's uses of Redis are failing. Clients enrol themselves, so the metrics can miss none."""

from typing import Protocol
from weakref import WeakSet


class Monitored(Protocol):
    @property
    def is_unavailable(self) -> bool: ...


_clients: dict[str, WeakSet[Monitored]] = {}


def enrol(use: str, client: Monitored) -> None:
    _clients.setdefault(use, WeakSet()).add(client)


def unavailable_by_use() -> dict[str, bool]:
    """A use stays listed after its last client has closed, which clears its gauge."""
    return {use: any(client.is_unavailable for client in clients) for use, clients in _clients.items()}
