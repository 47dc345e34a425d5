"""The gRPC reference, from the comments in the proto files."""

from __future__ import annotations

import tempfile
import textwrap
from collections.abc import Iterator
from pathlib import Path

from google.protobuf.descriptor_pb2 import (
    DescriptorProto,
    EnumDescriptorProto,
    FieldDescriptorProto,
    FileDescriptorProto,
    FileDescriptorSet,
    ServiceDescriptorProto,
)
from grpc_tools import protoc

from tools.docs.markdown import page, prose, table

PROTO = Path(__file__).parents[2] / "proto"
FILES = {
    "generation": "The public API, which routers serve and the Python SDK calls.",
    "common": "Types shared by the public API and the worker protocols.",
    "verifier": "The protocol between routers and verifiers.",
    "draft": "The protocol between routers and draft workers.",
}
Location = tuple[int, ...]


def render() -> str:
    files = {Path(file.name).stem: file for file in _compile().file}
    assert files.keys() == FILES.keys(), "every proto file needs an entry in FILES"
    parts = ["All definitions are in the package `paceline.v1`. [Protocol](design/protocol.md) explains the design."]
    for name, summary in FILES.items():
        parts += [f"## {name}.proto", summary, *_File(files[name]).sections()]
    return page("gRPC API", *parts)


def _compile() -> FileDescriptorSet:
    with tempfile.TemporaryDirectory() as folder:
        output = Path(folder) / "descriptors"
        options = [f"--proto_path={PROTO}", "--include_source_info", f"--descriptor_set_out={output}"]
        if protoc.main(["protoc", *options, *map(str, PROTO.glob("paceline/v1/*.proto"))]):
            raise RuntimeError("protoc failed")
        return FileDescriptorSet.FromString(output.read_bytes())


class _File:
    def __init__(self, file: FileDescriptorProto) -> None:
        self._file = file
        self._comments = {
            tuple(location.path): textwrap.dedent(location.leading_comments + location.trailing_comments)
            for location in file.source_code_info.location
        }

    def sections(self) -> Iterator[str]:
        for index, service in enumerate(self._file.service):
            yield from self._service(service, (FileDescriptorProto.SERVICE_FIELD_NUMBER, index))
        for index, message in enumerate(self._file.message_type):
            yield from self._message(message, (FileDescriptorProto.MESSAGE_TYPE_FIELD_NUMBER, index))
        for index, enum in enumerate(self._file.enum_type):
            yield from self._enum(enum, (FileDescriptorProto.ENUM_TYPE_FIELD_NUMBER, index))

    def _comment(self, *location: int) -> str:
        return prose(self._comments.get(location, ""))

    def _service(self, service: ServiceDescriptorProto, at: Location) -> Iterator[str]:
        yield f"### {service.name}\n\n{self._comment(*at)}"
        for index, method in enumerate(service.method):
            request = "stream " * method.client_streaming + _link(method.input_type)
            response = "stream " * method.server_streaming + _link(method.output_type)
            yield f"**{method.name}**: {request} → {response}"
            yield self._comment(*at, ServiceDescriptorProto.METHOD_FIELD_NUMBER, index)

    def _message(self, message: DescriptorProto, at: Location) -> Iterator[str]:
        assert all(nested.options.map_entry for nested in message.nested_type), "nested messages are not rendered"
        yield f"### {message.name}\n\n{self._comment(*at)}"
        rows = []
        for index, field in enumerate(message.field):
            comment = self._comment(*at, DescriptorProto.FIELD_FIELD_NUMBER, index)
            rows.append((f"`{field.name}`", _field_type(field, message), comment))
        yield table(("field", "type", "description"), rows)
        for index, enum in enumerate(message.enum_type):
            yield from self._enum(enum, (*at, DescriptorProto.ENUM_TYPE_FIELD_NUMBER, index), f"{message.name}.")

    def _enum(self, enum: EnumDescriptorProto, at: Location, scope: str = "") -> Iterator[str]:
        yield f"### {scope}{enum.name}\n\n{self._comment(*at)}"
        rows = (
            (f"`{value.name}`", self._comment(*at, EnumDescriptorProto.VALUE_FIELD_NUMBER, index))
            for index, value in enumerate(enum.value)
        )
        yield table(("value", "description"), rows)


def _field_type(field: FieldDescriptorProto, message: DescriptorProto) -> str:
    for entry in message.nested_type:
        if field.type_name.endswith(f".{message.name}.{entry.name}"):
            return "map from " + " to ".join(_field_type(part, entry) for part in entry.field)
    scalar = FieldDescriptorProto.Type.Name(field.type).removeprefix("TYPE_").lower()
    name = _link(field.type_name) if field.type_name else scalar
    if field.label == FieldDescriptorProto.LABEL_REPEATED:
        return f"repeated {name}"
    if field.proto3_optional:
        return f"optional {name}"
    return f"{name}, one of `{message.oneof_decl[field.oneof_index].name}`" if field.HasField("oneof_index") else name


def _link(type_name: str) -> str:
    name = type_name.removeprefix(".paceline.v1.")
    return f"[{name}](#{name.lower().replace('.', '')})"
