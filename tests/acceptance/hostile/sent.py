"""What is sent: octets over a connection of their own, or gRPC calls."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum, auto

from google.protobuf import text_format
from google.protobuf.descriptor_pool import Default
from google.protobuf.message import DecodeError
from google.protobuf.message_factory import GetMessageClass

SHORT_CHARS = 400


class Door(Enum):
    """Where a request is sent."""

    HTTP = auto()
    GRPC = auto()
    VERIFIER = auto()
    DRAFT = auto()


class Ending(Enum):
    """What a client does once it has sent all it sends."""

    READ = auto()
    """Read to the end."""
    HALF_CLOSE = auto()
    """Say that nothing more comes, then read to the end."""
    LEAVE = auto()
    """Hang up at once."""
    LEAVE_LATER = auto()
    """Hang up once the answer has begun."""


@dataclass(frozen=True, slots=True)
class Octets:
    """What is sent over a connection of its own."""

    door: Door
    parts: tuple[bytes | float, ...]
    """Bytes, and seconds of silence between them."""
    ending: Ending = Ending.READ
    whole: bool = True
    """Whether it is a request in good form, whatever it asks for: it must get an answer."""

    def __str__(self) -> str:
        return short(f"{self.door.name} {self.ending.name} {' '.join(map(repr, self.parts))}")


@dataclass(frozen=True, slots=True)
class Call:
    """One gRPC call."""

    method: str
    """/package.Service/Method"""
    sent: tuple[bytes, ...]
    metadata: tuple[tuple[str, str | bytes], ...] = ()
    timeout_s: float | None = None
    """The client's own deadline, if it is part of the request."""
    ending: Ending = Ending.READ
    answers: int = 0
    """How many are awaited before the client says that nothing more comes."""

    @property
    def leaves(self) -> bool:
        """Whether the client ends it, and not the server."""
        return self.ending is not Ending.READ or self.timeout_s is not None

    def __str__(self) -> str:
        parts = [self.method, *([self.ending.name] if self.leaves else []), *(map(str, self.metadata))]
        return " ".join([*parts, short(" | ".join(_read(self.method, message) for message in self.sent))])


@dataclass(frozen=True, slots=True)
class Calls:
    """gRPC calls to one door, one after the other."""

    door: Door
    calls: tuple[Call, ...]
    known: bool = True
    """Whether they bring what workers know their own by."""

    def __str__(self) -> str:
        return f"{self.door.name} " + " then ".join(map(str, self.calls))


Sent = Octets | Calls


@dataclass(frozen=True, slots=True)
class Facts:
    """What a stranger who looks around knows of the workers."""

    incarnations: dict[Door, str] = field(default_factory=dict)
    drafters: tuple[str, ...] = ()
    projector: str = ""
    feature_width: int = 1


Maker = Callable[[random.Random, str, Facts], Sent]
"""Makes a request of one kind. What must have a name, such as a session, gets the one given."""


def short(text: str) -> str:
    """Fit for a line."""
    return text if len(text) <= SHORT_CHARS else f"{text[:SHORT_CHARS]}… ({len(text)} characters)"


def _read(method: str, content: bytes) -> str:
    """A message for people; its bytes if it is none, or nobody knows the method."""
    try:
        kind = Default().FindMethodByName(method[1:].replace("/", ".")).input_type
        return f"{{{text_format.MessageToString(GetMessageClass(kind).FromString(content), as_one_line=True)}}}"
    except (KeyError, DecodeError):
        return repr(content)
