from kvstore.pb import rpc_pb2 as _rpc_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ArchiveLogRequest(_message.Message):
    __slots__ = ("after", "is_up_to_date", "refuses")
    AFTER_FIELD_NUMBER: _ClassVar[int]
    IS_UP_TO_DATE_FIELD_NUMBER: _ClassVar[int]
    REFUSES_FIELD_NUMBER: _ClassVar[int]
    after: int
    is_up_to_date: bool
    refuses: bool
    def __init__(self, after: _Optional[int] = ..., is_up_to_date: _Optional[bool] = ..., refuses: _Optional[bool] = ...) -> None: ...

class ArchiveLogResponse(_message.Message):
    __slots__ = ("header", "origin", "record")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    RECORD_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    origin: ArchiveOrigin
    record: ArchiveRecord
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping]] = ..., origin: _Optional[_Union[ArchiveOrigin, _Mapping]] = ..., record: _Optional[_Union[ArchiveRecord, _Mapping]] = ...) -> None: ...

class ArchiveBaseRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ArchiveBaseResponse(_message.Message):
    __slots__ = ("header", "chunk")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    CHUNK_FIELD_NUMBER: _ClassVar[int]
    header: ArchiveHeader
    chunk: bytes
    def __init__(self, header: _Optional[_Union[ArchiveHeader, _Mapping]] = ..., chunk: _Optional[bytes] = ...) -> None: ...

class ArchiveOrigin(_message.Message):
    __slots__ = ("cluster_id", "members", "parent_cluster_id")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    PARENT_CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    cluster_id: int
    members: _containers.RepeatedCompositeFieldContainer[ArchiveMember]
    parent_cluster_id: int
    def __init__(self, cluster_id: _Optional[int] = ..., members: _Optional[_Iterable[_Union[ArchiveMember, _Mapping]]] = ..., parent_cluster_id: _Optional[int] = ...) -> None: ...

class ArchiveMember(_message.Message):
    __slots__ = ("id", "incarnation")
    ID_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    id: int
    incarnation: int
    def __init__(self, id: _Optional[int] = ..., incarnation: _Optional[int] = ...) -> None: ...

class ArchiveHeader(_message.Message):
    __slots__ = ("version", "origin", "index", "time_ms", "revision", "restored_from", "ack_policy", "directory_id", "first_number", "labels")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    RESTORED_FROM_FIELD_NUMBER: _ClassVar[int]
    ACK_POLICY_FIELD_NUMBER: _ClassVar[int]
    DIRECTORY_ID_FIELD_NUMBER: _ClassVar[int]
    FIRST_NUMBER_FIELD_NUMBER: _ClassVar[int]
    LABELS_FIELD_NUMBER: _ClassVar[int]
    version: int
    origin: ArchiveOrigin
    index: int
    time_ms: int
    revision: int
    restored_from: bytes
    ack_policy: str
    directory_id: int
    first_number: int
    labels: str
    def __init__(self, version: _Optional[int] = ..., origin: _Optional[_Union[ArchiveOrigin, _Mapping]] = ..., index: _Optional[int] = ..., time_ms: _Optional[int] = ..., revision: _Optional[int] = ..., restored_from: _Optional[bytes] = ..., ack_policy: _Optional[str] = ..., directory_id: _Optional[int] = ..., first_number: _Optional[int] = ..., labels: _Optional[str] = ...) -> None: ...

class ArchiveRecord(_message.Message):
    __slots__ = ("commands", "index", "revision", "time_ms", "ack_policy", "labels")
    COMMANDS_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    ACK_POLICY_FIELD_NUMBER: _ClassVar[int]
    LABELS_FIELD_NUMBER: _ClassVar[int]
    commands: _containers.RepeatedCompositeFieldContainer[ArchivedCommand]
    index: int
    revision: int
    time_ms: int
    ack_policy: str
    labels: str
    def __init__(self, commands: _Optional[_Iterable[_Union[ArchivedCommand, _Mapping]]] = ..., index: _Optional[int] = ..., revision: _Optional[int] = ..., time_ms: _Optional[int] = ..., ack_policy: _Optional[str] = ..., labels: _Optional[str] = ...) -> None: ...

class ArchivedCommand(_message.Message):
    __slots__ = ("index", "term", "data")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    index: int
    term: int
    data: bytes
    def __init__(self, index: _Optional[int] = ..., term: _Optional[int] = ..., data: _Optional[bytes] = ...) -> None: ...
