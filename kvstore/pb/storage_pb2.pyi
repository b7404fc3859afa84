from kvstore.pb import rpc_pb2 as _rpc_pb2
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class StorageEstimateRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class StorageEstimateResponse(_message.Message):
    __slots__ = ("header", "size_bytes", "upgraded_bytes", "quota_bytes", "room_bytes")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    UPGRADED_BYTES_FIELD_NUMBER: _ClassVar[int]
    QUOTA_BYTES_FIELD_NUMBER: _ClassVar[int]
    ROOM_BYTES_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    size_bytes: int
    upgraded_bytes: int
    quota_bytes: int
    room_bytes: int
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping]] = ..., size_bytes: _Optional[int] = ..., upgraded_bytes: _Optional[int] = ..., quota_bytes: _Optional[int] = ..., room_bytes: _Optional[int] = ...) -> None: ...

class StorageUpgradeRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class StorageUpgradeResponse(_message.Message):
    __slots__ = ("header", "format")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    FORMAT_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    format: int
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping]] = ..., format: _Optional[int] = ...) -> None: ...
