"""Reads a service's open workflows with their journals, over a connection that can write nothing."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, Final

from ..errors import Rejected, TransactionError
from ..http import Reply
from ..workflows.journal.connection import Answer, Connection, Transport
from .verdicts import CheckFailed

_READS: Final = frozenset(("result", "progress", "history"))


class ReadOnlyTransport:
    """Passes reads on, drops the schedules that a program declares when it starts, and refuses the rest."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    async def post(self, route: str, body: str, gid: str = "") -> Reply:
        if route in ("schedule", "unschedule"):
            return Reply(200, "{}")
        if route != "journals" and not (
            route == "batch" and all(map(_is_read, json.loads(body)["commands"]))
        ):
            raise Rejected(gid, "the check of a deploy sends no request that writes")
        return await self._transport.post(route, body, gid)

    async def close(self) -> None:
        await self._transport.close()


def _is_read(command: Mapping[str, Any]) -> bool:
    return command["do"] in _READS and not command.get("parent")  # a parent would adopt the workflow


async def read_page(connection: Connection, **request: object) -> Answer:
    """Return a response of /v1/workflows/journals. Raises CheckFailed."""
    try:
        return await connection.request("journals", request)
    except TransactionError as error:
        text = f"cannot read the open workflows: {error}"
        raise CheckFailed(text, is_usage=isinstance(error, Rejected)) from None


async def with_whole_journal(connection: Connection, workflow: Answer) -> Answer:
    """Return a workflow of a page with all its entries, or what has become of it. Raises CheckFailed."""
    gid, generation, entries = workflow["gid"], workflow["generation"], [*workflow["entries"]]
    while len(entries) < workflow["length"]:
        (workflow,) = (await read_page(connection, gid=gid, seen=len(entries)))["workflows"]
        if workflow["is"] != "claimed":
            return workflow
        if workflow["generation"] != generation:  # it has continued as new
            generation, entries = workflow["generation"], []
        elif not workflow["entries"]:
            return {"is": "error", "error": "the coordinator has sent only a part of its journal"}
        else:
            entries += workflow["entries"]
    return {**workflow, "entries": entries}
