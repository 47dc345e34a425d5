"""Random protobuf messages, generated from their descriptors so that new fields are covered automatically."""

import random
from collections.abc import Callable, Iterable
from typing import Any

from google.protobuf import message_factory
from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message

from tests.acceptance.hostile import values

ValueGenerator = Callable[[random.Random], Any]
MAX_DEPTH = 4


def _fixed_width_integer(bits: int, *, signed: bool) -> ValueGenerator:
    low = -(2 ** (bits - 1)) if signed else 0
    return lambda rng: (values.integer(rng) - low) % 2**bits + low


def _float(rng: random.Random) -> float:
    value = values.double(rng)
    return value if abs(value) < 3.4e38 else float("inf")


_BY_TYPE: dict[int, ValueGenerator] = {
    FieldDescriptor.CPPTYPE_DOUBLE: values.double,
    FieldDescriptor.CPPTYPE_FLOAT: _float,
    FieldDescriptor.CPPTYPE_INT32: _fixed_width_integer(32, signed=True),
    FieldDescriptor.CPPTYPE_INT64: _fixed_width_integer(64, signed=True),
    FieldDescriptor.CPPTYPE_UINT32: _fixed_width_integer(32, signed=False),
    FieldDescriptor.CPPTYPE_UINT64: _fixed_width_integer(64, signed=False),
    FieldDescriptor.CPPTYPE_BOOL: lambda rng: bool(rng.randrange(2)),
    FieldDescriptor.CPPTYPE_STRING: values.text,
}
# Fields that need more specific values than their type implies.
_BY_NAME: dict[str, ValueGenerator] = {
    "SamplingOptions.max_tokens": lambda rng: max(values.max_tokens(rng), 0),
    "SamplingOptions.min_tokens": lambda rng: values.min_tokens(rng) % 2**32,
    "SamplingOptions.stop_token_ids": values.token_id,
    "TokenSequence.ids": values.token_id,
    "TokenIds.ids": values.token_id,
    "SparseDistribution.ids": values.token_id,
    "SessionOpen.tokens": values.token_id,
    "VerifyTask.draft_tokens": values.token_id,
    "DraftTask.appended": values.token_id,
    "Resume.prompt_token_ids": values.token_id,
    "Resume.committed_token_ids": values.token_id,
    "SamplingOptions.LogitBiasEntry.key": values.token_id,
    "GenerateRequest.model": lambda rng: "" if rng.randrange(10) else values.text(rng),
    **{f"Grammar.{kind}": values.grammar(kind) for kind in ("regex", "json_schema", "lark")},
}


def random_message(rng: random.Random, kind: Descriptor, depth: int = 0) -> Message:
    """Generate a message with a random subset of its fields set, recursively."""
    message = message_factory.GetMessageClass(kind)()
    share = rng.choice((0.2, 0.5, 0.9))
    randomise_fields(rng, message, [name for name in field_names(message) if rng.random() < share], depth)
    return message


def field_names(message: Message) -> list[str]:
    return [field.name for field in message.DESCRIPTOR.fields]


def randomise_fields(rng: random.Random, message: Message, fields: Iterable[str], depth: int = 0) -> None:
    """Replace the named fields with random values."""
    for name in fields:
        message.ClearField(name)
        field: Any = message.DESCRIPTOR.fields_by_name[name]
        count = values.list_length(rng) if field.is_repeated else 1
        if field.message_type is None:
            drawn = [_random_value(rng, field) for _ in range(count)]
            if field.is_repeated:
                getattr(message, name).extend(drawn)
            else:
                setattr(message, name, drawn[0])
        elif field.message_type.GetOptions().map_entry:
            key, value = (field.message_type.fields_by_name[part] for part in ("key", "value"))
            getattr(message, name).update({_random_value(rng, key): _random_value(rng, value) for _ in range(count)})
        elif depth < MAX_DEPTH:
            children = [random_message(rng, field.message_type, depth + 1) for _ in range(min(count, 5))]
            if field.is_repeated:
                getattr(message, name).extend(children)
            else:
                getattr(message, name).CopyFrom(children[0])


def _random_value(rng: random.Random, field: FieldDescriptor) -> Any:
    generate = _BY_NAME.get(field.full_name.removeprefix("paceline.v1."))
    if generate is not None:
        return generate(rng)
    if field.enum_type is not None:
        return rng.choice(field.enum_type.values).number if rng.randrange(20) else rng.randrange(-9, 99)
    if field.type == FieldDescriptor.TYPE_BYTES:
        return rng.randbytes(rng.choice((0, 1, 8, 8, 8, 64, 4096)))
    return _BY_TYPE[field.cpp_type](rng)
