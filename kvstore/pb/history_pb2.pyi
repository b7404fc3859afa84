from kvstore.pb import rpc_pb2 as _rpc_pb2
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class HistoryReadableRequest(_message.Message):
    __slots__ = ("revision",)
    REVISION_FIELD_NUMBER: _ClassVar[int]
    revision: int
    def __init__(self, revision: _Optional[int] = ...) -> None: ...

class HistoryReadableResponse(_message.Message):
    __slots__ = ("header", "readable")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    READABLE_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    readable: bool
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping]] = ..., readable: _Optional[bool] = ...) -> None: ...

class HistorySourceRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class HistorySourceResponse(_message.Message):
    __slots__ = ("header", "cluster_id", "revision")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    cluster_id: int
    revision: int
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping]] = ..., cluster_id: _Optional[int] = ..., revision: _Optional[int] = ...) -> None: ...
