"""Stores the input that a prompt's choices share once in each log file.

The first request record has the input's fields and their digest, ``input_id``. The others have ``input_of`` instead. A
reference never leaves its file, so files expire independently. It is a digest, so an edited input is not accepted.
"""

import hashlib
import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from cachetools import FIFOCache

SHARED = "shared_input"  # the key of a ``SharedInput`` in a record that is yet to be written
INPUT_FIELDS = ("options", "prompt", "text", "messages", "tools", "prediction", "prompt_options")
WINDOW = 128  # how many inputs back a reference can reach, which bounds a reader's memory
MIN_BYTES = 1024  # a smaller input is repeated


@dataclass(slots=True)
class SharedInput:
    fields: Mapping[str, Any]
    # Where it was last written; used only by the writer's thread:
    packer: InputPacker | None = None
    number: int = 0
    digest: str = ""


def numeric_options(options: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in options.items() if isinstance(value, int | float)}


class InputPacker:
    """Prepares the records of one file. Replace it if a write fails."""

    def __init__(self) -> None:
        self._num_inputs = 0

    def pack(self, record: dict[str, Any]) -> dict[str, Any]:
        """Replace the record's ``SharedInput`` with its fields or a reference."""
        record = dict(record)
        shared: SharedInput = record.pop(SHARED)
        if shared.packer is self and self._num_inputs - shared.number < WINDOW:
            # Earlier releases skip a record without options.
            return record | {"options": numeric_options(shared.fields["options"]), "input_of": shared.digest}
        record |= shared.fields
        if len(data := _canonical(_input_of(record))) < MIN_BYTES:
            return record
        self._num_inputs += 1
        shared.packer, shared.number, shared.digest = self, self._num_inputs, _digest(data)
        return record | {"input_id": shared.digest}


class InputUnpacker:
    """Restores the request records of one file, which it must be given in order."""

    def __init__(self) -> None:
        self._inputs: FIFOCache[str, dict[str, Any]] = FIFOCache(WINDOW)  # by digest

    def unpack(self, record: dict[str, Any]) -> bool:
        """Add the input that the record refers to. Return False if that is missing or was changed."""
        if "input_id" in record:
            fields = _input_of(record)
            self._inputs[_digest(_canonical(fields))] = fields
        elif "input_of" in record:
            if record["input_of"] not in self._inputs:
                return False
            record |= self._inputs[record["input_of"]]
        return True


def _input_of(record: Mapping[str, Any]) -> dict[str, Any]:
    return {name: record[name] for name in INPUT_FIELDS if name in record}


def _canonical(fields: Mapping[str, Any]) -> bytes:
    """The log's own encoder is faster, but another version of it might format numbers differently."""
    return json.dumps(fields).encode()


def _digest(data: bytes) -> str:
    return hashlib.blake2b(data, digest_size=16).hexdigest()
