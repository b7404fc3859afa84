"""Starts workflows, and sends them messages, in a transaction of the caller's own database.

Each request becomes a row of the outbox, which a relay delivers (`outbox/brokers/`). Its key is the
workflow id, so a message never overtakes its start. What the coordinator would always reject is refused here,
while the caller can still roll back.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Mapping
from typing import TYPE_CHECKING, Any, ParamSpec, overload

from .._protocol.commands import read_call
from .._protocol.errors import BadRequest
from .._protocol.fields import Fields
from .._protocol.limits import NAME_CHARACTERS_MAX
from ..databases import AsyncSource
from ..outbox.brokers.workflows import MESSAGE_URL, START_URL, START_WITH_FINGERPRINT_URL
from ..outbox.table import store
from .calls.service_client import Call, check_gid, message_fields
from .execution.execution import DATA_BYTES_MAX
from .serialization.arguments import check_name, function_of

if TYPE_CHECKING:
    from .client import Typed

Parameters = ParamSpec("Parameters")


class Transactional:
    """The methods that `WorkflowClient` and `SyncWorkflowClient` share. They use only the database."""

    name: str

    @overload
    def start_in_transaction(
        self, connection: AsyncSource, workflow: str, gid: str, /, *args: Any, **kwargs: Any
    ) -> Awaitable[str]: ...
    @overload
    def start_in_transaction(
        self,
        connection: AsyncSource,
        workflow: Typed[Parameters, Any],
        gid: str,
        /,
        *args: Parameters.args,
        **kwargs: Parameters.kwargs,
    ) -> Awaitable[str]: ...
    @overload
    def start_in_transaction(
        self,
        connection: AsyncSource,
        workflow: Typed[..., Any],
        gid: str,
        /,
        *args: Any,
        fingerprint: str | None,
        **kwargs: Any,
    ) -> Awaitable[str]: ...
    @overload
    def start_in_transaction(
        self, connection: Any, workflow: str, gid: str, /, *args: Any, **kwargs: Any
    ) -> str: ...
    @overload
    def start_in_transaction(
        self,
        connection: Any,
        workflow: Typed[Parameters, Any],
        gid: str,
        /,
        *args: Parameters.args,
        **kwargs: Parameters.kwargs,
    ) -> str: ...
    @overload
    def start_in_transaction(
        self,
        connection: Any,
        workflow: Typed[..., Any],
        gid: str,
        /,
        *args: Any,
        fingerprint: str | None,
        **kwargs: Any,
    ) -> str: ...
    def start_in_transaction(
        self, connection: Any, workflow: str | Typed[..., Any], gid: str, /, *args: Any, **kwargs: Any
    ) -> str | Awaitable[str]:
        """Start a workflow if and only if your open database transaction commits.

        This stores the start in the outbox, and returns the id of that outbox message. An `outbox.Relay`
        delivers it, with its own address and credentials for the coordinator. Until then, `result` and the
        other methods raise `WorkflowNotFound`. A start that the coordinator rejects, because its id was used
        for something else, stays in the outbox, and `outbox.status` shows why.

        Args:
            connection: The connection, cursor or session with which you change your data. If it is
                asynchronous, await the result.
            workflow, gid, *args, **kwargs: As for `start`. The arguments may have 400,000 bytes as JSON.

        Raises:
            Rejected: The id is invalid.
            TypeError: The function does not accept the arguments.
            ValueError: A name is invalid, the arguments are too large or cannot be stored, or `connection`
                is in autocommit mode.
        """
        call = Call.of(function_of(workflow), gid, args, kwargs)
        check_name(call.name, "the name of a workflow", NAME_CHARACTERS_MAX)
        _check_size(call.arguments, "the arguments of a workflow")
        fields = call.fields()
        try:
            read_call(Fields(fields, ""))
        except BadRequest as error:
            raise ValueError(f"the coordinator would reject this start: {error}") from None
        url = START_WITH_FINGERPRINT_URL if call.fingerprint_hash else START_URL
        return self._store(connection, url, gid, fields)

    @overload
    def send_message_in_transaction(
        self,
        connection: AsyncSource,
        gid: str,
        name: str,
        value: Any = None,
        *,
        message_id: str | None = None,
    ) -> Awaitable[str]: ...
    @overload
    def send_message_in_transaction(
        self, connection: Any, gid: str, name: str, value: Any = None, *, message_id: str | None = None
    ) -> str: ...
    def send_message_in_transaction(
        self, connection: Any, gid: str, name: str, value: Any = None, *, message_id: str | None = None
    ) -> str | Awaitable[str]:
        """Send a message to a workflow if and only if your open database transaction commits.

        It goes through the outbox like `start_in_transaction`, behind the start and the earlier messages of
        this workflow. If the workflow has ended by then, the message stays in the outbox until you drop it.

        Args:
            connection: As for `start_in_transaction`.
            gid, name, value, message_id: As for `send_message`.

        Raises:
            Rejected: The workflow id is invalid.
            ValueError: A name is invalid, the value is too large or not JSON, or `connection` is in
                autocommit mode.
        """
        check_gid(gid)
        fields = message_fields(name, value, message_id)
        _check_size(fields["data"], "a message")
        return self._store(connection, MESSAGE_URL, gid, fields)

    def _store(self, connection: Any, url: str, gid: str, fields: Mapping[str, str]) -> str | Awaitable[str]:
        check_name(self.name, "the name of a service", NAME_CHARACTERS_MAX)
        request = {"service": self.name, "gid": str(gid), **fields}
        return store(connection, url, json.dumps(request), key=str(gid))


def _check_size(text: str, what: str) -> None:
    if (size := len(text.encode())) > DATA_BYTES_MAX:
        raise ValueError(f"{what} may have {DATA_BYTES_MAX} bytes as JSON, and not {size}")
