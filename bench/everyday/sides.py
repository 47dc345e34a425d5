"""What a comparison is made of."""

from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from typing import Protocol

from bench.everyday.client import Endpoint


class Server(Protocol):
    @property
    def identity(self) -> str:
        """Its models and settings. Servers with one identity share their samples."""

    def start(self) -> AbstractAsyncContextManager[Endpoint]: ...


@dataclass(frozen=True, slots=True)
class Side:
    """One way to answer the conversations."""

    name: str
    server: Server
    max_tokens: int
    options: Mapping[str, object] = field(default_factory=dict)  # further fields of its requests
