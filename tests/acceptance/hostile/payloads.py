"""The two forms of a generated request: raw bytes on a TCP connection, or a sequence of gRPC calls."""

import random
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum, auto

from google.protobuf import text_format
from google.protobuf.descriptor_pool import Default
from google.protobuf.message import DecodeError
from google.protobuf.message_factory import GetMessageClass

MAX_PRINTED_CHARS = 400


class Endpoint(Enum):
    """The destination of a request: one of the router's two frontends, or a worker's port."""

    HTTP = auto()
    GRPC = auto()
    VERIFIER = auto()
    DRAFT = auto()


class AfterSend(Enum):
    """The client's behaviour once it has sent its request."""

    READ = auto()
    """Read the whole response."""
    HALF_CLOSE = auto()
    """Close the sending direction, then read the whole response."""
    DISCONNECT = auto()
    """Disconnect immediately."""
    DISCONNECT_MID_RESPONSE = auto()
    """Disconnect once the response has begun."""


@dataclass(frozen=True, slots=True)
class RawRequest:
    """Bytes to send on a new TCP connection."""

    endpoint: Endpoint
    parts: tuple[bytes | float, ...]
    """Chunks of bytes, and delays in seconds between them."""
    after_send: AfterSend = AfterSend.READ
    well_formed: bool = True
    """Whether it is a complete HTTP request, which must get a response whatever its body holds."""

    def __str__(self) -> str:
        return abbreviate(f"{self.endpoint.name} {self.after_send.name} {' '.join(map(repr, self.parts))}")


@dataclass(frozen=True, slots=True)
class GrpcCall:
    method: str
    """The path, as in ``/package.Service/Method``."""
    messages: tuple[bytes, ...]
    metadata: tuple[tuple[str, str | bytes], ...] = ()
    timeout_s: float | None = None
    """A deadline that is part of the test case."""
    after_send: AfterSend = AfterSend.READ
    num_awaited: int = 0
    """The number of responses to wait for before closing the request stream."""

    @property
    def ended_by_client(self) -> bool:
        return self.after_send is not AfterSend.READ or self.timeout_s is not None

    def __str__(self) -> str:
        parts = [self.method, *([self.after_send.name] if self.ended_by_client else []), *map(str, self.metadata)]
        messages = " | ".join(_format_message(self.method, message) for message in self.messages)
        return " ".join([*parts, abbreviate(messages)])


@dataclass(frozen=True, slots=True)
class GrpcRequest:
    """gRPC calls to make in sequence to one endpoint."""

    endpoint: Endpoint
    calls: tuple[GrpcCall, ...]
    authenticated: bool = True
    """Whether calls to a worker carry the cluster token."""

    def __str__(self) -> str:
        return f"{self.endpoint.name} " + " then ".join(map(str, self.calls))


Request = RawRequest | GrpcRequest


@dataclass(frozen=True, slots=True)
class WorkerInfo:
    """Values from the workers' ``Describe`` responses, which generated sessions need in order to pass validation."""

    incarnations: dict[Endpoint, str] = field(default_factory=dict)
    drafters: tuple[str, ...] = ()
    projector: str = ""
    feature_width: int = 1


RequestGenerator = Callable[[random.Random, str, WorkerInfo], Request]
"""Generates one kind of request. The string is a unique id, for sessions and anything else that needs one."""


def abbreviate(text: str) -> str:
    return text if len(text) <= MAX_PRINTED_CHARS else f"{text[:MAX_PRINTED_CHARS]}… ({len(text)} characters)"


def _format_message(method: str, content: bytes) -> str:
    """Format a message as protobuf text, or as bytes if it does not parse or the method is unknown."""
    try:
        descriptor = Default().FindMethodByName(method[1:].replace("/", ".")).input_type
        return f"{{{text_format.MessageToString(GetMessageClass(descriptor).FromString(content), as_one_line=True)}}}"
    except KeyError, DecodeError:
        return repr(content)
