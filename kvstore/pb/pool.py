"""The descriptor pool of the store's messages.

The messages have etcd's names, such as `etcdserverpb.PutRequest`. Other etcd clients register the same names
in protobuf's default pool, which accepts each name only once. So ours have a private pool, and are never
added to the default one. `proto/generate` makes the generated modules use it.
"""

from typing import Any, Final

from google.protobuf.descriptor import FileDescriptor
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.internal.enum_type_wrapper import EnumTypeWrapper
from google.protobuf.message_factory import GetMessageClass

POOL: Final = DescriptorPool()
"""Finds a message or a service by its full name, once its module has been imported."""


def define_types(file: FileDescriptor, module_name: str, namespace: dict[str, Any]) -> None:
    """Add the enums, services and message classes of a file to the namespace of its generated module.

    This replaces protobuf's `BuildTopDescriptorsAndMessages`, which under the pure-Python implementation
    registers each message in the default pool."""
    for name, enum in file.enum_types_by_name.items():
        namespace[f"_{name.upper()}"] = enum
        namespace[name] = EnumTypeWrapper(enum)
        namespace.update({value.name: value.number for value in enum.values})
    for name, service in file.services_by_name.items():
        namespace[f"_{name.upper()}"] = service
    for name, message in file.message_types_by_name.items():
        namespace[name] = message_class = GetMessageClass(message)
        message_class.__module__ = module_name  # for pickle
