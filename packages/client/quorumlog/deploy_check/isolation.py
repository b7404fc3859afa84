"""Read-only access to the coordinator for a replayer and for the service's workers and clients inside it.

A module may open its worker at import time, and a function may call another workflow. This process therefore
starts no workers and makes all clients read-only. It patches classes, since the service owns the instances.
"""

import asyncio
import json
from collections.abc import Mapping
from contextvars import Context, copy_context
from functools import cache
from typing import Any, Final, NoReturn

from ..errors import Rejected, TransactionError, WorkflowNotFound
from ..http import Reply
from ..workflows import SyncWorkflows, WorkflowClient, Workflows
from ..workflows.calls.requests import Call
from ..workflows.calls.service_client import ServiceClient
from ..workflows.journal.connection import AccessDenied, Answer, Connection, HttpTransport, Transport
from .dry_run import CURRENT, block_forever
from .verdicts import CheckFailed

WORKER_CONTEXTS: Final[dict[str, Context]] = {}
"""The context in which workflows would run, for each service whose worker was opened."""

_READS: Final = frozenset(("result", "progress", "history"))


def isolate() -> None:
    """Patch the library's workers and clients. Call this before the service is imported."""
    patches: list[tuple[type, str, object]] = [
        (Workflows, "open", _save_context),
        (Workflows, "serve", _refuse_to_serve),
        (SyncWorkflows, "serve", _refuse_to_serve),
        (Workflows, "worker", property(lambda flows: _get_reader(flows, asyncio.get_running_loop()))),
        (WorkflowClient, "client", property(lambda client: _get_reader(client, asyncio.get_running_loop()))),
    ]
    for owner, name, replacement in patches:
        setattr(owner, name, replacement)


def make_transport(flows: Workflows) -> ReadOnlyTransport:
    """Return a transport with the worker's addresses, token and certificates."""
    return ReadOnlyTransport(HttpTransport(flows._urls, flows._token, flows._settings.patience_s, flows._tls))


async def _save_context(flows: Workflows, *_: object) -> None:
    WORKER_CONTEXTS[flows._settings.service] = copy_context()


def _refuse_to_serve(_: object) -> NoReturn:
    raise RuntimeError('it calls `serve` at import time. Move the call under `if __name__ == "__main__":`')


@cache
def _get_reader(owner: Workflows | WorkflowClient, loop: asyncio.AbstractEventLoop) -> _Reader:
    if isinstance(owner, Workflows):
        return _Reader(owner._settings.service, make_transport(owner), owner._settings.cluster, Context())
    return _Reader(owner.name, ReadOnlyTransport(owner._transport), owner._cluster, Context())


class _Reader(ServiceClient):
    """A client that answers calls to other workflows by reading. Calls that write or wait block forever."""

    async def request_start(self, call: Call, *, parent: str = "", started_by: str = "") -> Answer:
        try:
            return await self.send_read(call.gid, {"do": "result"})
        except WorkflowNotFound:
            await _block_call(f"start a {call.name} workflow")

    async def send_request(self, gid: str, route: str, body: Mapping[str, object]) -> Answer:
        await _block_call("cancel another workflow" if route == "cancel" else "send to another workflow")

    async def wait(self, gid: str) -> NoReturn:
        await _block_call("wait for another workflow to finish")

    async def send_read(self, gid: str, command: Mapping[str, Any]) -> Answer:
        read, run = super().send_read(gid, {"do": command["do"]}), CURRENT.get()
        if run is None:
            return await read
        run.reads += 1
        try:
            return await read
        except TransactionError as error:
            if isinstance(error, Rejected) and not isinstance(error, AccessDenied):
                raise
            run.give_up(f"its query about another workflow failed: {error}")
            await block_forever()
        finally:
            run.reads -= 1


async def _block_call(call: str) -> NoReturn:
    if (run := CURRENT.get()) is None:
        raise RuntimeError(f"it would {call} at import time, but the check is read-only")
    await run.block_call(call)


class ReadOnlyTransport:
    """Forwards reads, drops the schedules that a program declares at startup, and rejects everything else."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    async def post(self, route: str, body: str, gid: str = "") -> Reply:
        if route in ("schedule", "unschedule"):
            return Reply(200, "{}")
        if route not in ("journals", "list") and not (
            route == "batch" and all(map(_is_read, json.loads(body)["commands"]))
        ):
            raise Rejected(gid, "write requests are not allowed during a deploy check")
        return await self._transport.post(route, body, gid)

    async def close(self) -> None:
        await self._transport.close()


def _is_read(command: Mapping[str, Any]) -> bool:
    return command["do"] in _READS and not command.get("parent")  # with `parent`, a read also writes


async def read_page(connection: Connection, **request: object) -> Answer:
    """Return a response of /v1/workflows/journals. Raises CheckFailed."""
    try:
        return await connection.request("journals", request)
    except TransactionError as error:
        text = f"cannot read the open workflows: {error}"
        raise CheckFailed(text, is_usage_error=isinstance(error, Rejected)) from None


async def fetch_full_journal(connection: Connection, workflow: Answer) -> Answer:
    """Fetch the rest of a workflow's journal, or its state if it is no longer open. Raises CheckFailed."""
    gid, generation, entries = workflow["gid"], workflow["generation"], [*workflow["entries"]]
    while len(entries) < workflow["length"]:
        page: list[Answer] = (await read_page(connection, gid=gid, seen=len(entries)))["workflows"]
        (workflow,) = page
        if workflow["is"] != "claimed":
            return workflow
        if workflow["generation"] != generation:  # it has continued as new
            generation, entries = workflow["generation"], []
        elif not workflow["entries"]:
            return {"is": "error", "error": "the coordinator sent an incomplete journal"}
        else:
            entries += workflow["entries"]
    return {**workflow, "entries": entries}
