"""Describes the gRPC API that clients use: methods, fields and the values of enums."""

from collections.abc import Iterable, Iterator
from importlib import import_module

from google.protobuf.descriptor import Descriptor, EnumDescriptor, FieldDescriptor, FileDescriptor
from google.protobuf.descriptor_pb2 import FieldDescriptorProto

FILES = ("ack", "auth", "backup", "cluster", "election", "kv", "lock", "rpc")
"""The other files are internal. Stored data and rolling upgrades test them."""


def describe() -> Iterator[str]:
    for name in FILES:
        yield from describe_file(import_module(f"kvstore.pb.{name}_pb2").DESCRIPTOR)


def describe_file(file: FileDescriptor) -> Iterator[str]:
    for service in file.services_by_name.values():
        for method in service.methods:
            request = "stream " * method.client_streaming + method.input_type.full_name
            response = "stream " * method.server_streaming + method.output_type.full_name
            yield f"{method.full_name}: {request} -> {response}"
    yield from _types(file.message_types_by_name.values(), file.enum_types_by_name.values())


def _types(messages: Iterable[Descriptor], enums: Iterable[EnumDescriptor]) -> Iterator[str]:
    for enum in enums:
        yield from (f"{enum.full_name}.{value.name} = {value.number}" for value in enum.values)
    for message in messages:
        yield from (f"{field.full_name}: {_type_of(field)} = {field.number}" for field in message.fields)
        yield from _types(message.nested_types, message.enum_types)


def _type_of(field: FieldDescriptor) -> str:
    named = field.message_type or field.enum_type
    scalar = FieldDescriptorProto.Type.Name(field.type).removeprefix("TYPE_").lower()
    return "repeated " * field.is_repeated + (named.full_name if named else scalar)
