"""Protobuf messages made from their descriptors, so that a new field is covered as soon as it is there."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from typing import Any

from google.protobuf import message_factory
from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message

from tests.acceptance.hostile import values

Maker = Callable[[random.Random], Any]
MAX_DEPTH = 4


def _bounded(bits: int, *, signed: bool) -> Maker:
    low = -(2 ** (bits - 1)) if signed else 0

    return lambda rng: (values.integer(rng) - low) % 2**bits + low


def _float(rng: random.Random) -> float:
    found = values.double(rng)
    return found if abs(found) < 3.4e38 else float("inf")


_TYPES: dict[int, Maker] = {
    FieldDescriptor.CPPTYPE_DOUBLE: values.double,
    FieldDescriptor.CPPTYPE_FLOAT: _float,
    FieldDescriptor.CPPTYPE_INT32: _bounded(32, signed=True),
    FieldDescriptor.CPPTYPE_INT64: _bounded(64, signed=True),
    FieldDescriptor.CPPTYPE_UINT32: _bounded(32, signed=False),
    FieldDescriptor.CPPTYPE_UINT64: _bounded(64, signed=False),
    FieldDescriptor.CPPTYPE_BOOL: lambda rng: bool(rng.randrange(2)),
    FieldDescriptor.CPPTYPE_STRING: values.text,
}
# Fields whose type says less than what they take. Others are made by their type.
_NAMED: dict[str, Maker] = {
    "SamplingOptions.max_tokens": lambda rng: values.length(rng) % 2**32,
    "SamplingOptions.min_tokens": lambda rng: values.length(rng) % 2**32,
    "SamplingOptions.stop_token_ids": values.token,
    "TokenSequence.ids": values.token,
    "TokenIds.ids": values.token,
    "SparseDistribution.ids": values.token,
    "SessionOpen.tokens": values.token,
    "VerifyTask.draft_tokens": values.token,
    "DraftTask.appended": values.token,
    "Resume.prompt_token_ids": values.token,
    "Resume.committed_token_ids": values.token,
    "SamplingOptions.LogitBiasEntry.key": values.token,
    "GenerateRequest.model": lambda rng: "" if rng.randrange(10) else values.text(rng),
    **{f"Grammar.{kind}": values.grammar(kind) for kind in ("regex", "json_schema", "lark")},
}


def of(rng: random.Random, kind: Descriptor, depth: int = 0) -> Message:
    """A message with some of its fields, the fields of messages in it among them."""
    out = message_factory.GetMessageClass(kind)()
    share = rng.choice((0.2, 0.5, 0.9))
    alter(rng, out, [name for name in names(out) if rng.random() < share], depth)
    return out


def names(message: Message) -> list[str]:
    """Of all fields a message can have."""
    return [field.name for field in message.DESCRIPTOR.fields]


def alter(rng: random.Random, message: Message, fields: Iterable[str], depth: int = 0) -> None:
    """Draw fields of a message anew."""
    for name in fields:
        message.ClearField(name)
        field: Any = message.DESCRIPTOR.fields_by_name[name]
        count = values.count(rng) if field.is_repeated else 1
        if field.message_type is None:
            drawn = [_value(rng, field) for _ in range(count)]
            getattr(message, name).extend(drawn) if field.is_repeated else setattr(message, name, drawn[0])
        elif field.message_type.GetOptions().map_entry:
            key, value = (field.message_type.fields_by_name[part] for part in ("key", "value"))
            getattr(message, name).update({_value(rng, key): _value(rng, value) for _ in range(count)})
        elif depth < MAX_DEPTH:
            inner = [of(rng, field.message_type, depth + 1) for _ in range(min(count, 5))]
            getattr(message, name).extend(inner) if field.is_repeated else getattr(message, name).CopyFrom(inner[0])


def _value(rng: random.Random, field: FieldDescriptor) -> Any:
    make = _NAMED.get(field.full_name.removeprefix("paceline.v1."))
    if make is not None:
        return make(rng)
    if field.enum_type is not None:
        return rng.choice(field.enum_type.values).number if rng.randrange(20) else rng.randrange(-9, 99)
    if field.type == FieldDescriptor.TYPE_BYTES:
        return rng.randbytes(rng.choice((0, 1, 8, 8, 8, 64, 4096)))
    return _TYPES[field.cpp_type](rng)
