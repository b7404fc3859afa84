# Answers the calls of the coordinator, for any framework: from query and body to status and body.
#
#   response = answer_call(engine, take, request.query, request.body)
#   return HttpResponse(response.body, status=response.status, content_type=response.content_type)
#
# `take` is a function like those behind the decorators of frameworks.py.

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from typing import Any, NamedTuple, TypeAlias, overload

from .answers import NEVER_CAME
from .barrier import Barrier, Json, parameter
from .databases import AsyncSource, Database, Source, Work, transact, use
from .databases.prepared import Unsupported
from .errors import Refused
from .io import run
from .outcomes import state
from .reservations import Column
from .xa import Branch

Participant: TypeAlias = Callable[[Any, Any], Any]
"""Receives a cursor, a connection or a session in an open transaction, and the payload. Returns its answer, a
JSON value. It must neither commit nor roll back."""


class Response(NamedTuple):
    """An answer to the coordinator."""

    status: int
    body: str
    content_type: str = "application/json"


@overload
def answer_call(
    connect: AsyncSource, work: Participant, query: Mapping[str, Any], body: bytes
) -> Awaitable[Response]: ...
@overload
def answer_call(connect: Source, work: Participant, query: Mapping[str, Any], body: bytes) -> Response: ...
def answer_call(
    connect: Source, work: Participant, query: Mapping[str, Any], body: bytes
) -> Response | Awaitable[Response]:
    """Run `work` behind a barrier, and say how to answer. If the database is asynchronous, await it.

    The answer to Refused, and to a payload that is not JSON, is 409. Answer 500 if this raises anything, as
    frameworks do: then the coordinator calls again.
    """

    def run_work(database: Database) -> Coroutine[Any, Any, Response]:
        return _answer(database, query, lambda handle: work(handle, _parse(body)))

    response: Response | Awaitable[Response] = use(connect, run_work)
    return response


@overload
def answer_check_back(connect: AsyncSource, query: Mapping[str, Any]) -> Awaitable[Response]: ...
@overload
def answer_check_back(connect: Source, query: Mapping[str, Any]) -> Response: ...
def answer_check_back(connect: Source, query: Mapping[str, Any]) -> Response | Awaitable[Response]:
    """Say whether the local transaction of a message was committed, or what became of another call: answer as
    that did, or 404 if it never came. If the database is asynchronous, await it."""

    async def answer(database: Database) -> Response:
        try:
            barrier = Barrier.from_query(query)
        except ValueError as error:
            return _respond(400, {"message": str(error)})
        op = parameter(query, "op")
        if op == "msg":
            was_committed = await barrier.was_committed_on(database)
            return _respond(200, None) if was_committed else _respond(409, {"message": "not committed"})
        row = await transact(database, lambda database: barrier.find(database, op))
        if row is None:
            return _respond(404, {"message": NEVER_CAME})
        answer = json.loads(row.answer)
        if state(op, row.reason) == "done":
            return _respond(200, answer)
        return _respond(409, {"message": answer or "undone before it came"})

    response: Response | Awaitable[Response] = use(connect, answer)
    return response


def answer_reservation(
    connect: Source, column: Column, query: Mapping[str, Any], body: bytes
) -> Response | Awaitable[Response]:
    """Do what a call wants with an amount of the column, and say how to answer. If the database is
    asynchronous, await it."""

    async def answer(database: Database) -> Response:
        async def work() -> None:
            await column.work(database, query, _parse(body))

        try:
            is_early = parameter(query, "op") == "reserve"
        except ValueError as error:
            return _respond(400, {"message": str(error)})
        if not is_early:
            return await _answer(
                database, query, lambda handle: work() if database.is_asynchronous else run(work())
            )
        try:
            return _respond(200, await column.reserve(database, _parse(body)))
        except Refused as refusal:
            return _respond(409, {"message": str(refusal)})

    response: Response | Awaitable[Response] = use(connect, answer)
    return response


async def _answer(database: Database, query: Mapping[str, Any], work: Work) -> Response:
    try:
        is_xa = parameter(query, "trans_type") == "xa"
        call = Branch(query) if is_xa else Barrier.from_query(query)
    except ValueError as error:
        return _respond(400, {"message": str(error)})
    try:
        return _respond(200, await call.call_on(database, work))
    except Unsupported as error:
        return _respond(400, {"message": str(error)})
    except Refused as refusal:
        return _respond(409, {"message": str(refusal)})


def _parse(payload: bytes) -> Json:
    # Return the value of a payload; None if it is empty. Raises Refused: a repeated call has the same one.
    #
    # Call it as part of the work. A compensation without anything to undo then needs no payload.
    try:
        return json.loads(payload) if payload else None
    except (ValueError, RecursionError) as error:
        raise Refused(f"the payload is not JSON: {error}") from None


def _respond(status: int, content: Json) -> Response:
    # Coordinators of DTM recognize two words anywhere in an answer. Escape a letter, so that a user's text is
    # not one.
    text = json.dumps(content).replace("FAILURE", r"\u0046AILURE").replace("ONGOING", r"\u004fNGOING")
    return Response(status, text)
