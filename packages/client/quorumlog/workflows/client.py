"""A client for processes that start and monitor workflows but do not run them."""

import asyncio
import json
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextvars import Context
from typing import Any, Concatenate, Self, overload

from .._protocol.commands import read_call
from .._protocol.errors import BadRequest
from .._protocol.fields import Fields
from .._protocol.limits import NAME_CHARACTERS_MAX
from ..acks import Ack
from ..cancellation import shielded
from ..databases import AsyncSource
from ..initiator import TIMEOUT_S
from ..outbox.brokers.workflows import MESSAGE_URL, START_URL, START_WITH_FINGERPRINT_URL
from ..outbox.table import store
from ..tls import File, TlsFiles
from ..values import result_type
from .blocking import SyncRun, SyncWorkflow
from .calls.requests import Call, check_gid, message_fields
from .calls.service_client import ServiceClient, Status, WorkflowPage
from .execution.state import DATA_BYTES_MAX
from .journal.connection import HttpTransport, Transport
from .run import Run
from .serialization.arguments import check_name, function_of
from .service import Workflow

type Typed[**Parameters, Result] = (
    Workflow[Parameters, Result]
    | SyncWorkflow[Parameters, Result]
    | Callable[Concatenate[Run, Parameters], Awaitable[Result]]
    | Callable[Concatenate[SyncRun, Parameters], Result]
)
"""A workflow function, decorated or not, whose argument and result types are known to type checkers."""


class Transactional:
    """Methods shared by both clients that start workflows and send messages in a database transaction.

    Each request becomes an outbox row, which a relay delivers (`outbox/brokers/`). Rows are keyed by workflow
    id, so a message never overtakes the start. Requests that the coordinator would always reject fail here,
    while the caller can still roll back.
    """

    name: str

    @overload
    def start_in_transaction(
        self, connection: AsyncSource, workflow: str, gid: str, /, *args: Any, **kwargs: Any
    ) -> Awaitable[str]: ...
    @overload
    def start_in_transaction[**Parameters](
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
        self,
        connection: AsyncSource,
        workflow: Typed[..., Any],
        gid: str,
        /,
        *args: Any,
        tags: Sequence[str],
        **kwargs: Any,
    ) -> Awaitable[str]: ...
    @overload
    def start_in_transaction(
        self, connection: Any, workflow: str, gid: str, /, *args: Any, **kwargs: Any
    ) -> str: ...
    @overload
    def start_in_transaction[**Parameters](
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
    @overload
    def start_in_transaction(
        self,
        connection: Any,
        workflow: Typed[..., Any],
        gid: str,
        /,
        *args: Any,
        tags: Sequence[str],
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
            workflow, gid, *args, **kwargs: As for `start`. Arguments are limited to 400,000 JSON bytes.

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

        It goes through the outbox like `start_in_transaction`, after the start and any earlier messages to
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

    def _store(self, connection: Any, url: str, gid: str, fields: Mapping[str, Any]) -> str | Awaitable[str]:
        check_name(self.name, "the name of a service", NAME_CHARACTERS_MAX)
        request = {"service": self.name, "gid": str(gid), **fields}
        return store(connection, url, json.dumps(request), key=str(gid))


def _check_size(text: str, subject: str) -> None:
    if (size := len(text.encode())) > DATA_BYTES_MAX:
        raise ValueError(f"{subject} must not exceed {DATA_BYTES_MAX} bytes as JSON, got {size}")


class WorkflowClient(Transactional):
    """Starts, awaits, signals and cancels the workflows of a service. Only workers run them.

        async with WorkflowClient("shop") as shop:
            await shop.start("order", "order-1", 3)
            print(await shop.result("order-1"))

    Specify a workflow by name or pass the function itself, in which case the arguments and result are
    type-checked and converted to their annotated types. Share one client per process, and close it on exit.
    Methods raise `Unavailable` or `OutcomeUnknown` if the coordinator does not respond, and
    `WorkflowNotFound` if the service has no workflow with the id. Without asyncio, use `SyncWorkflowClient`.
    """

    def __init__(
        self,
        name: str,
        urls: str | Sequence[str] | None = None,
        *,
        token: str | None = None,
        cacert: File = None,
        cert: File = None,
        key: File = None,
    ) -> None:
        """Create a client. It connects on first use.

        Args:
            name: The name of the service, as its workers pass it to `Workflows`.
            urls, token, cacert, cert, key: How to reach the coordinator, as for `Workflows`.

        Raises:
            ValueError: A URL is malformed.
        """
        self.name = name
        self._cluster = urls
        self._transport: Transport = HttpTransport(urls, token, TIMEOUT_S, TlsFiles(cacert, cert, key))
        self._clients: dict[asyncio.AbstractEventLoop, ServiceClient] = {}

    @property
    def client(self) -> ServiceClient:
        """Internal: the client for the running event loop. Flask, for example, uses one loop per view."""
        loop = asyncio.get_running_loop()
        if loop not in self._clients:
            for ended in filter(lambda other: other.is_closed(), [*self._clients]):
                self._clients.pop(ended, None)
            self._clients[loop] = ServiceClient(self.name, self._transport, self._cluster, Context())
        return self._clients[loop]

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        with shielded():
            await self.close()

    async def close(self) -> None:
        """Close the connections. Pending calls raise RuntimeError, and their workflows keep running."""
        if client := self._clients.pop(asyncio.get_running_loop(), None):
            await client.close()
        await self._transport.close()

    @overload
    async def start(self, workflow: str, gid: str, /, *args: Any, **kwargs: Any) -> Ack: ...
    @overload
    async def start[**Parameters](
        self,
        workflow: Typed[Parameters, Any],
        gid: str,
        /,
        *args: Parameters.args,
        **kwargs: Parameters.kwargs,
    ) -> Ack: ...
    @overload
    async def start(
        self, workflow: Typed[..., Any], gid: str, /, *args: Any, fingerprint: str | None, **kwargs: Any
    ) -> Ack: ...
    @overload
    async def start(
        self, workflow: Typed[..., Any], gid: str, /, *args: Any, tags: Sequence[str], **kwargs: Any
    ) -> Ack: ...
    async def start(self, workflow: str | Typed[..., Any], gid: str, /, *args: Any, **kwargs: Any) -> Ack:
        """Start the workflow with this id unless it exists, and return once the coordinator has stored it.

        The workflow waits for a worker that defines its function, and runs within that worker's limits.

        Args:
            workflow: The workflow, or the name of its function.
            gid: The workflow id, which is its idempotency key: up to 128 printable characters without spaces.
            *args, **kwargs: The function's arguments after `run`.
                The keyword `fingerprint`, unless the function accepts it, is a string that identifies the
                work. If two starts of an id both have one, it is compared in place of the arguments.
                Likewise, `tags` are searchable strings. `workflow_tags` sets them for any function.
                If `workflow` is a name, all other keywords, including `tags`, go to the function.

        Raises:
            Rejected: The id is invalid, or was used with a different function or arguments.
        """
        return await self.client.start(Call.of(function_of(workflow), gid, args, kwargs))

    @overload
    async def run(self, workflow: str, gid: str, /, *args: Any, **kwargs: Any) -> Any: ...
    @overload
    async def run[**Parameters, Result](
        self,
        workflow: Typed[Parameters, Result],
        gid: str,
        /,
        *args: Parameters.args,
        **kwargs: Parameters.kwargs,
    ) -> Result: ...
    @overload
    async def run[Result](
        self, workflow: Typed[..., Result], gid: str, /, *args: Any, fingerprint: str | None, **kwargs: Any
    ) -> Result: ...
    @overload
    async def run[Result](
        self, workflow: Typed[..., Result], gid: str, /, *args: Any, tags: Sequence[str], **kwargs: Any
    ) -> Result: ...
    async def run(self, workflow: str | Typed[..., Any], gid: str, /, *args: Any, **kwargs: Any) -> Any:
        """Start a workflow like `start`, wait for it, and return its result. Raises like `result`."""
        call = Call.of(function_of(workflow), gid, args, kwargs)
        return await self.client.run(call, result_type(call.function))

    @overload
    async def result[Result](self, gid: str, *, returns: type[Result]) -> Result: ...
    @overload
    async def result(self, gid: str, *, returns: Any = ...) -> Any: ...
    async def result(self, gid: str, *, returns: Any = Any) -> Any:
        """Wait for a workflow to finish, and return its result. Cancelling the caller does not stop it.

        Args:
            gid: The workflow id.
            returns: The type to which the result is converted, such as a dataclass. By default, JSON.

        Raises:
            RolledBack: The workflow was refused or cancelled, and is compensated. The subclass `Stopped`
                means that an operator stopped it without compensation.
            NeedsAttention: The workflow halted in all workers, or no running worker defines its
                function. This lasts until the code is corrected or an operator intervenes.
        """
        return await self.client.result(gid, returns)

    async def status(self, gid: str) -> Status:
        """Return "running", "needs attention", "succeeded", "rolled back" or "stopped", without waiting."""
        return await self.client.status(gid)

    async def list(
        self, *, status: str = "", function: str = "", tag: str = "", limit: int = 100, cursor: str = ""
    ) -> WorkflowPage:
        """Return a page of the service's workflows that meet all the given conditions, newest first.

        Finished workflows are listed until their retention ends. In a workflow, call this inside a step.

        Args:
            status: What `status` returns for them.
            function: The name of their function.
            tag: One of the tags of their start.
            limit: The size of the page, up to 1,000.
            cursor: The `cursor` of the previous page, which had the same conditions.
        """
        return await self.client.find({"status": status, "function": function, "tag": tag}, limit, cursor)

    async def progress(self, gid: str, *, returns: Any = Any) -> Any:
        """Return the latest value of `Run.set_progress`, converted to `returns`; None if there is none."""
        return await self.client.progress(gid, returns)

    async def send_message(
        self, gid: str, name: str, value: Any = None, *, message_id: str | None = None
    ) -> Ack:
        """Send a message to a workflow, which receives it with `Run.receive`, now or later.

        See `Workflow.send_message` for the arguments and exceptions.
        """
        return await self.client.send_message(gid, name, value, message_id)

    async def send(self, gid: str, event: str, value: Any = None) -> Ack:
        """Send an event, which the workflow reads with `Run.event`. This is idempotent."""
        return await self.client.send_event(gid, event, value)

    async def cancel(self, gid: str, reason: str = "") -> Ack:
        """Request the rollback of a workflow without waiting for it to complete, like `Workflow.cancel`."""
        return await self.client.cancel(gid, reason)
