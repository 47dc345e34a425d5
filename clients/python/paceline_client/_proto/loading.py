"""Builds message classes from a compiled proto file.

The modules that protoc writes refuse any protobuf older than their compiler. They also register in the default
descriptor pool, where they would clash with another version of the protocol, such as a server's ``paceline.v1``.
"""

from __future__ import annotations

from google.protobuf import descriptor_pool, message_factory

_POOL = descriptor_pool.DescriptorPool()


def load(serialized_file: bytes) -> dict[str, object]:
    """Return a file's message classes and enum values by name. The files that it imports must have been loaded."""
    file = _POOL.AddSerializedFile(serialized_file)
    members: dict[str, object] = {"DESCRIPTOR": file}
    for name, message in file.message_types_by_name.items():
        members[name] = message_factory.GetMessageClass(message)
    for enum in file.enum_types_by_name.values():
        members.update({value.name: value.number for value in enum.values})
    return members
