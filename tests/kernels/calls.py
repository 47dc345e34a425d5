"""Records kernel calls and their memory before and after, in the format that driver.cpp replays."""

import ctypes
import struct
from collections.abc import Iterator
from dataclasses import dataclass, field

import torch
from torch import Tensor

MAGIC = "recorded calls of paceline's kernels, 1"
_ALIGNMENT = 64  # the same as a tensor's
_SHIFT = 32  # an encoded address has the buffer index plus 1 above this bit, and the offset below


@dataclass(frozen=True, slots=True)
class Location:
    """A byte offset in a buffer."""

    buffer: int
    offset: int = 0

    @property
    def address(self) -> int:
        """A placeholder for the real address in argument structs."""
        return (self.buffer + 1) << _SHIFT | self.offset

    def plus(self, offset: int) -> Location:
        return Location(self.buffer, self.offset + offset)


Argument = int | float | Location | None


@dataclass(slots=True)
class _Buffer:
    size: int
    before: bytes | None  # None: zeros
    checked: bool
    after: bytes = b""


@dataclass(slots=True)
class Case:
    """Calls that share some memory."""

    name: str
    buffers: list[_Buffer] = field(default_factory=list)
    pointers: list[tuple[Location, Location]] = field(default_factory=list)  # (location, target)
    calls: list[tuple[str, tuple[Argument, ...]]] = field(default_factory=list)

    def given(self, tensor: Tensor) -> Location:
        """Add an input buffer."""
        return self._add(_bytes(tensor), tensor.nbytes, checked=False)

    def changed(self, tensor: Tensor) -> Location:
        """Add a buffer that is updated in place and checked."""
        return self._add(_bytes(tensor), tensor.nbytes, checked=True)

    def made(self, size: int) -> Location:
        """Add an output buffer of ``size`` bytes, which is checked."""
        return self._add(None, size, checked=True)

    def scratch(self, size: int) -> Location:
        """Add a scratch buffer, which is not checked."""
        return self._add(None, size, checked=False)

    def structure(self, *parts: ctypes.Structure) -> Location:
        """Add an array of structs whose pointers are placeholder addresses."""
        out = self._add(b"".join(map(bytes, parts)), sum(map(ctypes.sizeof, parts)), checked=False)
        at = 0
        for part in parts:
            for offset, address in _pointers(part):
                location = Location((address >> _SHIFT) - 1, address & ((1 << _SHIFT) - 1))
                self.pointers.append((out.plus(at + offset), location))
            at += ctypes.sizeof(part)
        return out

    def call(self, function: str, *arguments: Argument) -> None:
        """Queue a call for ``run``."""
        self.calls.append((function, arguments))

    def run(self, library: ctypes.CDLL) -> None:
        """Execute the calls and record the buffers afterwards."""
        memory = [torch.zeros(item.size + _ALIGNMENT, dtype=torch.uint8) for item in self.buffers]
        starts = [tensor.data_ptr() + -tensor.data_ptr() % _ALIGNMENT for tensor in memory]
        for item, start in zip(self.buffers, starts, strict=True):
            ctypes.memmove(start, item.before or bytes(item.size), item.size)
        for at, to in self.pointers:
            pointer = ctypes.c_void_p.from_address(starts[at.buffer] + at.offset)
            pointer.value = starts[to.buffer] + to.offset
        for name, arguments in self.calls:
            function = library[name]
            function.restype = None
            function(*(_passed(item, starts) for item in arguments))
        for item, start in zip(self.buffers, starts, strict=True):
            item.after = ctypes.string_at(start, item.size)

    def written(self) -> bytes:
        """Serialise the case for driver.cpp."""
        out = [_text(self.name), _u32(len(self.buffers))]
        for item in self.buffers:
            out.append(struct.pack("<Q??", item.size, item.before is not None, item.checked))
            out += [item.before or b"", item.after if item.checked else b""]
        out.append(_u32(len(self.pointers)))
        out += [struct.pack("<IQIQ", at.buffer, at.offset, to.buffer, to.offset) for at, to in self.pointers]
        out.append(_u32(len(self.calls)))
        for name, arguments in self.calls:
            out += [_text(name), _u32(len(arguments)), *map(_argument, arguments)]
        return b"".join(out)

    def _add(self, before: bytes | None, size: int, *, checked: bool) -> Location:
        self.buffers.append(_Buffer(size, before, checked))
        return Location(len(self.buffers) - 1)


def file_of(cases: list[Case]) -> bytes:
    return b"".join([_text(MAGIC), _u32(len(cases)), *(case.written() for case in cases)])


def _pointers(part: ctypes.Structure, at: int = 0) -> Iterator[tuple[int, int]]:
    """Offsets and values of the pointers in a structure that are not null."""
    for name, kind in part._fields_:  # type: ignore[misc]  # there are no bit fields
        value, offset = getattr(part, name), at + getattr(type(part), name).offset
        if isinstance(value, ctypes.Structure):
            yield from _pointers(value, offset)
        elif kind is ctypes.c_void_p and value:
            yield offset, value


def _passed(argument: Argument, starts: list[int]) -> ctypes.c_void_p | ctypes.c_long | ctypes.c_double:
    match argument:
        case Location():
            return ctypes.c_void_p(starts[argument.buffer] + argument.offset)
        case None:
            return ctypes.c_void_p(None)
        case float():
            return ctypes.c_double(argument)
        case _:
            return ctypes.c_long(argument)


def _argument(argument: Argument) -> bytes:
    match argument:
        case Location():
            return struct.pack("<cII", b"p", argument.buffer, argument.offset)
        case None:
            return struct.pack("<cq", b"0", 0)
        case float():
            return struct.pack("<cd", b"d", argument)
        case _:
            return struct.pack("<cq", b"i", argument)


def _bytes(tensor: Tensor) -> bytes:
    return tensor.contiguous().view(torch.uint8).numpy().tobytes()


def _text(text: str) -> bytes:
    return _u32(len(text.encode())) + text.encode()


def _u32(number: int) -> bytes:
    return struct.pack("<I", number)
