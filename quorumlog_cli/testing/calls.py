"""A call to a participant of a distributed transaction, and its reply."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, TypeAlias

from kvstore.checking.describe import shown
from quorumlog_cli.testing.requests import Request

CALL: Final = "call"
"""The operation of every call."""


@dataclass(frozen=True)
class Call(Request):
    """An HTTP request to a service. Its `gid` is empty unless it belongs to a transaction."""

    port: int
    gid: str = ""
    trans_type: str = ""
    branch_id: str = ""
    op: str = ""

    @classmethod
    def parse(cls, method: str, path: str, query: Mapping[str, str], body: bytes, port: int) -> Call:
        names = "gid", "trans_type", "branch_id", "op"
        fields = query if "gid" in query else json_fields(body)
        ids = [str(fields.get(name, "")) for name in names]
        return cls(method, path, body, port, *(ids if all(ids) else ()))

    @property
    def operation(self) -> str:
        return CALL

    @property
    def branch(self) -> tuple[str, str]:
        return self.gid, self.branch_id

    @property
    def is_action(self) -> bool:
        """Whether a rollback may follow it: a step of a saga or a workflow, a try, or XA's first phase."""
        return self.op in ("action", "try") and self.trans_type != "msg"

    def repeats(self, earlier: Call) -> bool:
        return (self.branch, self.op, self.method) == (earlier.branch, earlier.op, earlier.method)

    def compensates(self, action: Call) -> bool:
        return self.branch == action.branch and self.op in ("compensate", "cancel", "rollback")

    def __str__(self) -> str:
        return shown(f"{self.op or self.method} {self.path}")


class Reply(NamedTuple):
    status: int
    body: bytes = b""
    headers: Sequence[tuple[str, str]] = ()


Forward: TypeAlias = Callable[[], Awaitable[Reply]]
"""Sends a call to its service. That also works after the caller has left."""


def json_fields(body: bytes) -> dict[str, Any]:
    """Return the fields of a JSON object, or the parameters of a JSON-RPC request. Other bodies have none."""
    with suppress(ValueError, RecursionError):
        match json.loads(body):
            case {"jsonrpc": _, "params": dict(fields)} | dict(fields):
                return fields
    return {}
