from google.protobuf import empty_pb2 as _empty_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Transaction(_message.Message):
    __slots__ = ("gid", "trans_type", "options", "custom_data", "payloads", "query_prepared", "steps", "req_extra", "rollback_reason")
    class ReqExtraEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    GID_FIELD_NUMBER: _ClassVar[int]
    TRANS_TYPE_FIELD_NUMBER: _ClassVar[int]
    OPTIONS_FIELD_NUMBER: _ClassVar[int]
    CUSTOM_DATA_FIELD_NUMBER: _ClassVar[int]
    PAYLOADS_FIELD_NUMBER: _ClassVar[int]
    QUERY_PREPARED_FIELD_NUMBER: _ClassVar[int]
    STEPS_FIELD_NUMBER: _ClassVar[int]
    REQ_EXTRA_FIELD_NUMBER: _ClassVar[int]
    ROLLBACK_REASON_FIELD_NUMBER: _ClassVar[int]
    gid: str
    trans_type: str
    options: Options
    custom_data: str
    payloads: _containers.RepeatedScalarFieldContainer[bytes]
    query_prepared: str
    steps: str
    req_extra: _containers.ScalarMap[str, str]
    rollback_reason: str
    def __init__(self, gid: _Optional[str] = ..., trans_type: _Optional[str] = ..., options: _Optional[_Union[Options, _Mapping]] = ..., custom_data: _Optional[str] = ..., payloads: _Optional[_Iterable[bytes]] = ..., query_prepared: _Optional[str] = ..., steps: _Optional[str] = ..., req_extra: _Optional[_Mapping[str, str]] = ..., rollback_reason: _Optional[str] = ...) -> None: ...

class Options(_message.Message):
    __slots__ = ("wait_result", "timeout_to_fail", "retry_interval", "passthrough_headers", "branch_headers", "request_timeout", "retry_limit")
    class BranchHeadersEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    WAIT_RESULT_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_TO_FAIL_FIELD_NUMBER: _ClassVar[int]
    RETRY_INTERVAL_FIELD_NUMBER: _ClassVar[int]
    PASSTHROUGH_HEADERS_FIELD_NUMBER: _ClassVar[int]
    BRANCH_HEADERS_FIELD_NUMBER: _ClassVar[int]
    REQUEST_TIMEOUT_FIELD_NUMBER: _ClassVar[int]
    RETRY_LIMIT_FIELD_NUMBER: _ClassVar[int]
    wait_result: bool
    timeout_to_fail: int
    retry_interval: int
    passthrough_headers: _containers.RepeatedScalarFieldContainer[str]
    branch_headers: _containers.ScalarMap[str, str]
    request_timeout: int
    retry_limit: int
    def __init__(self, wait_result: _Optional[bool] = ..., timeout_to_fail: _Optional[int] = ..., retry_interval: _Optional[int] = ..., passthrough_headers: _Optional[_Iterable[str]] = ..., branch_headers: _Optional[_Mapping[str, str]] = ..., request_timeout: _Optional[int] = ..., retry_limit: _Optional[int] = ...) -> None: ...

class Branch(_message.Message):
    __slots__ = ("gid", "trans_type", "branch_id", "op", "fields", "data")
    class FieldsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    GID_FIELD_NUMBER: _ClassVar[int]
    TRANS_TYPE_FIELD_NUMBER: _ClassVar[int]
    BRANCH_ID_FIELD_NUMBER: _ClassVar[int]
    OP_FIELD_NUMBER: _ClassVar[int]
    FIELDS_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    gid: str
    trans_type: str
    branch_id: str
    op: str
    fields: _containers.ScalarMap[str, str]
    data: bytes
    def __init__(self, gid: _Optional[str] = ..., trans_type: _Optional[str] = ..., branch_id: _Optional[str] = ..., op: _Optional[str] = ..., fields: _Optional[_Mapping[str, str]] = ..., data: _Optional[bytes] = ...) -> None: ...

class Subscription(_message.Message):
    __slots__ = ("topic", "url", "remark")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    URL_FIELD_NUMBER: _ClassVar[int]
    REMARK_FIELD_NUMBER: _ClassVar[int]
    topic: str
    url: str
    remark: str
    def __init__(self, topic: _Optional[str] = ..., url: _Optional[str] = ..., remark: _Optional[str] = ...) -> None: ...

class Gid(_message.Message):
    __slots__ = ("gid",)
    GID_FIELD_NUMBER: _ClassVar[int]
    gid: str
    def __init__(self, gid: _Optional[str] = ...) -> None: ...

class Progresses(_message.Message):
    __slots__ = ("transaction", "progresses")
    TRANSACTION_FIELD_NUMBER: _ClassVar[int]
    PROGRESSES_FIELD_NUMBER: _ClassVar[int]
    transaction: Workflow
    progresses: _containers.RepeatedCompositeFieldContainer[Progress]
    def __init__(self, transaction: _Optional[_Union[Workflow, _Mapping]] = ..., progresses: _Optional[_Iterable[_Union[Progress, _Mapping]]] = ...) -> None: ...

class Workflow(_message.Message):
    __slots__ = ("gid", "status", "rollback_reason", "result")
    GID_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    ROLLBACK_REASON_FIELD_NUMBER: _ClassVar[int]
    RESULT_FIELD_NUMBER: _ClassVar[int]
    gid: str
    status: str
    rollback_reason: str
    result: str
    def __init__(self, gid: _Optional[str] = ..., status: _Optional[str] = ..., rollback_reason: _Optional[str] = ..., result: _Optional[str] = ...) -> None: ...

class Progress(_message.Message):
    __slots__ = ("status", "bin_data", "branch_id", "op")
    STATUS_FIELD_NUMBER: _ClassVar[int]
    BIN_DATA_FIELD_NUMBER: _ClassVar[int]
    BRANCH_ID_FIELD_NUMBER: _ClassVar[int]
    OP_FIELD_NUMBER: _ClassVar[int]
    status: str
    bin_data: bytes
    branch_id: str
    op: str
    def __init__(self, status: _Optional[str] = ..., bin_data: _Optional[bytes] = ..., branch_id: _Optional[str] = ..., op: _Optional[str] = ...) -> None: ...

class WorkflowData(_message.Message):
    __slots__ = ("data",)
    DATA_FIELD_NUMBER: _ClassVar[int]
    data: bytes
    def __init__(self, data: _Optional[bytes] = ...) -> None: ...
