from kvstore.pb import rpc_pb2 as _rpc_pb2
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class SessionsOpenRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class SessionsOpenResponse(_message.Message):
    __slots__ = ("header", "birth_index", "floor")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    BIRTH_INDEX_FIELD_NUMBER: _ClassVar[int]
    FLOOR_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    birth_index: int
    floor: int
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping]] = ..., birth_index: _Optional[int] = ..., floor: _Optional[int] = ...) -> None: ...
