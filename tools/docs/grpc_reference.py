"""The reference of the public gRPC API, from the comments in the proto files."""

import tempfile
import textwrap
from collections.abc import Container, Iterable, Iterator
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
_PACKAGE = ".paceline.v1."
_PUBLIC_INTRODUCTION = """\
Routers serve this API, and the [Python SDK](guides/sdk.md) calls it. To generate a client in another language,
compile `generation.proto` and `common.proto` from `proto/paceline/v1`. The clients guide has
[calls from grpcurl and Node](guides/clients.md#grpc-from-other-languages)."""
Location = tuple[int, ...]


def public_api() -> str:
    files = _compile()
    used = _types_used_by(files["generation"].service[0], files.values())
    generation = _File(files["generation"])
    return page(
        "gRPC API",
        _PUBLIC_INTRODUCTION,
        *generation.services(),
        "## Messages",
        *generation.types(used),
        *_File(files["common"]).types(used),
    )


def _types_used_by(service: ServiceDescriptorProto, files: Iterable[FileDescriptorProto]) -> set[str]:
    """Return the full names of the types that a service's requests and responses can contain."""
    fields = {_PACKAGE + message.name: message.field for file in files for message in file.message_type}
    pending = {name for method in service.method for name in (method.input_type, method.output_type)}
    used: set[str] = set()
    while pending:
        used |= pending
        pending = {field.type_name for name in pending for field in fields.get(name, ())} - used
    return used


def _compile() -> dict[str, FileDescriptorProto]:
    with tempfile.TemporaryDirectory() as folder:
        output = Path(folder) / "descriptors"
        options = [f"--proto_path={PROTO}", "--include_source_info", f"--descriptor_set_out={output}"]
        if protoc.main(["protoc", *options, *map(str, PROTO.glob("paceline/v1/*.proto"))]):
            raise RuntimeError("protoc failed")
        return {Path(file.name).stem: file for file in FileDescriptorSet.FromString(output.read_bytes()).file}


class _File:
    def __init__(self, file: FileDescriptorProto) -> None:
        self._file = file
        self._comments = {
            tuple(location.path): textwrap.dedent(location.leading_comments + location.trailing_comments)
            for location in file.source_code_info.location
        }

    def services(self) -> Iterator[str]:
        for index, service in enumerate(self._file.service):
            yield from self._service(service, (FileDescriptorProto.SERVICE_FIELD_NUMBER, index))

    def types(self, names: Container[str]) -> Iterator[str]:
        for index, message in enumerate(self._file.message_type):
            if _PACKAGE + message.name in names:
                yield from self._message(message, (FileDescriptorProto.MESSAGE_TYPE_FIELD_NUMBER, index))
        for index, enum in enumerate(self._file.enum_type):
            if _PACKAGE + enum.name in names:
                yield from self._enum(enum, (FileDescriptorProto.ENUM_TYPE_FIELD_NUMBER, index))

    def _comment(self, *location: int) -> str:
        return prose(self._comments.get(location, ""))

    def _service(self, service: ServiceDescriptorProto, at: Location) -> Iterator[str]:
        yield f"## {service.name}\n\n{self._comment(*at)}"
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
    name = type_name.removeprefix(_PACKAGE)
    return f"[{name}](#{name.lower().replace('.', '')})"
