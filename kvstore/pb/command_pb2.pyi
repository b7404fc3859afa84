from kvstore.pb import ack_pb2 as _ack_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class PutsRequest(_message.Message):
    __slots__ = ("puts",)
    PUTS_FIELD_NUMBER: _ClassVar[int]
    puts: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, puts: _Optional[_Iterable[bytes]] = ...) -> None: ...

class TxnsRequest(_message.Message):
    __slots__ = ("txns",)
    TXNS_FIELD_NUMBER: _ClassVar[int]
    txns: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, txns: _Optional[_Iterable[bytes]] = ...) -> None: ...

class WritesRequest(_message.Message):
    __slots__ = ("commands",)
    COMMANDS_FIELD_NUMBER: _ClassVar[int]
    commands: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, commands: _Optional[_Iterable[bytes]] = ...) -> None: ...

class SessionCommand(_message.Message):
    __slots__ = ("tags", "command")
    TAGS_FIELD_NUMBER: _ClassVar[int]
    COMMAND_FIELD_NUMBER: _ClassVar[int]
    tags: bytes
    command: bytes
    def __init__(self, tags: _Optional[bytes] = ..., command: _Optional[bytes] = ...) -> None: ...

class CheckedCommand(_message.Message):
    __slots__ = ("auth_revision", "command", "lease_id", "range_start", "range_end")
    AUTH_REVISION_FIELD_NUMBER: _ClassVar[int]
    COMMAND_FIELD_NUMBER: _ClassVar[int]
    LEASE_ID_FIELD_NUMBER: _ClassVar[int]
    RANGE_START_FIELD_NUMBER: _ClassVar[int]
    RANGE_END_FIELD_NUMBER: _ClassVar[int]
    auth_revision: int
    command: bytes
    lease_id: int
    range_start: bytes
    range_end: bytes
    def __init__(self, auth_revision: _Optional[int] = ..., command: _Optional[bytes] = ..., lease_id: _Optional[int] = ..., range_start: _Optional[bytes] = ..., range_end: _Optional[bytes] = ...) -> None: ...

class PublishRequest(_message.Message):
    __slots__ = ("member_id", "name", "client_urls", "command_kinds", "comparison", "compared", "state_hash", "hash_form", "shortage", "room_bytes", "coordinator_urls", "etcd_patch", "recovery", "has_dismissed_recovery", "room_until_aside_bytes", "is_collecting", "parent_cluster_id")
    MEMBER_ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    CLIENT_URLS_FIELD_NUMBER: _ClassVar[int]
    COMMAND_KINDS_FIELD_NUMBER: _ClassVar[int]
    COMPARISON_FIELD_NUMBER: _ClassVar[int]
    COMPARED_FIELD_NUMBER: _ClassVar[int]
    STATE_HASH_FIELD_NUMBER: _ClassVar[int]
    HASH_FORM_FIELD_NUMBER: _ClassVar[int]
    SHORTAGE_FIELD_NUMBER: _ClassVar[int]
    ROOM_BYTES_FIELD_NUMBER: _ClassVar[int]
    COORDINATOR_URLS_FIELD_NUMBER: _ClassVar[int]
    ETCD_PATCH_FIELD_NUMBER: _ClassVar[int]
    RECOVERY_FIELD_NUMBER: _ClassVar[int]
    HAS_DISMISSED_RECOVERY_FIELD_NUMBER: _ClassVar[int]
    ROOM_UNTIL_ASIDE_BYTES_FIELD_NUMBER: _ClassVar[int]
    IS_COLLECTING_FIELD_NUMBER: _ClassVar[int]
    PARENT_CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    member_id: int
    name: str
    client_urls: _containers.RepeatedScalarFieldContainer[str]
    command_kinds: bytes
    comparison: int
    compared: int
    state_hash: int
    hash_form: int
    shortage: int
    room_bytes: int
    coordinator_urls: _containers.RepeatedScalarFieldContainer[str]
    etcd_patch: int
    recovery: _ack_pb2.Recovery
    has_dismissed_recovery: bool
    room_until_aside_bytes: int
    is_collecting: bool
    parent_cluster_id: int
    def __init__(self, member_id: _Optional[int] = ..., name: _Optional[str] = ..., client_urls: _Optional[_Iterable[str]] = ..., command_kinds: _Optional[bytes] = ..., comparison: _Optional[int] = ..., compared: _Optional[int] = ..., state_hash: _Optional[int] = ..., hash_form: _Optional[int] = ..., shortage: _Optional[int] = ..., room_bytes: _Optional[int] = ..., coordinator_urls: _Optional[_Iterable[str]] = ..., etcd_patch: _Optional[int] = ..., recovery: _Optional[_Union[_ack_pb2.Recovery, _Mapping]] = ..., has_dismissed_recovery: _Optional[bool] = ..., room_until_aside_bytes: _Optional[int] = ..., is_collecting: _Optional[bool] = ..., parent_cluster_id: _Optional[int] = ...) -> None: ...

class FormatCommand(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class LeaseCommand(_message.Message):
    __slots__ = ("grant", "revoke", "renew", "time", "expire")
    GRANT_FIELD_NUMBER: _ClassVar[int]
    REVOKE_FIELD_NUMBER: _ClassVar[int]
    RENEW_FIELD_NUMBER: _ClassVar[int]
    TIME_FIELD_NUMBER: _ClassVar[int]
    EXPIRE_FIELD_NUMBER: _ClassVar[int]
    grant: LeaseGrant
    revoke: int
    renew: Leases
    time: LeaseTime
    expire: Leases
    def __init__(self, grant: _Optional[_Union[LeaseGrant, _Mapping]] = ..., revoke: _Optional[int] = ..., renew: _Optional[_Union[Leases, _Mapping]] = ..., time: _Optional[_Union[LeaseTime, _Mapping]] = ..., expire: _Optional[_Union[Leases, _Mapping]] = ...) -> None: ...

class LeaseGrant(_message.Message):
    __slots__ = ("id", "ttl_s")
    ID_FIELD_NUMBER: _ClassVar[int]
    TTL_S_FIELD_NUMBER: _ClassVar[int]
    id: int
    ttl_s: int
    def __init__(self, id: _Optional[int] = ..., ttl_s: _Optional[int] = ...) -> None: ...

class Leases(_message.Message):
    __slots__ = ("ids",)
    IDS_FIELD_NUMBER: _ClassVar[int]
    ids: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, ids: _Optional[_Iterable[int]] = ...) -> None: ...

class LeaseTime(_message.Message):
    __slots__ = ("from_ms", "to_ms")
    FROM_MS_FIELD_NUMBER: _ClassVar[int]
    TO_MS_FIELD_NUMBER: _ClassVar[int]
    from_ms: int
    to_ms: int
    def __init__(self, from_ms: _Optional[int] = ..., to_ms: _Optional[int] = ...) -> None: ...
