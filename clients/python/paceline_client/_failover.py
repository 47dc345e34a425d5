"""Connections to servers, and failover between them."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from types import ModuleType
from typing import Any, Generic, TypeVar, cast

import grpc
from paceline.v1.generation_pb2_grpc import GenerationServiceStub

from paceline_client._config import channel_options

T = TypeVar("T")


class Connection:
    """A gRPC channel to one address, and its RPCs. ``transport`` is ``_sync_transport`` or ``_async_transport``."""

    def __init__(self, transport: ModuleType, address: str, credentials: grpc.ChannelCredentials | None) -> None:
        if credentials is None:
            self.channel = transport.insecure_channel(address, channel_options(address))
        else:
            self.channel = transport.secure_channel(address, credentials, channel_options(address))
        stub = cast(Callable[[Any], Any], GenerationServiceStub)(self.channel)  # The generated stub is untyped.
        self.generate = stub.Generate
        self.list_models = stub.ListModels


class Failover(Generic[T]):
    """A thread-safe list of servers. Requests stay on one until it fails, because their prefixes are cached there."""

    def __init__(self, items: Sequence[T]) -> None:
        assert items
        self.items = tuple(items)
        self.closed = False
        self._lock = threading.Lock()
        self._index = 0

    def current(self) -> tuple[int, T]:
        with self._lock:
            return self._index, self.items[self._index]

    def mark_failed(self, index: int) -> None:
        """Switch to the next server, unless another request has already done so."""
        with self._lock:
            if self._index == index:
                self._index = (index + 1) % len(self.items)
