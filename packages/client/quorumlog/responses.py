"""Handles the coordinator's calls in any web framework: query and body in, status and body out.

    response = answer_call(engine, take, request.query, request.body)
    return HttpResponse(response.body, status=response.status, content_type=response.content_type)

The decorators in `quorumlog.frameworks` are thin adapters around these functions.
"""

import inspect
import json
import logging
from collections.abc import Awaitable, Callable, Coroutine, Generator, Mapping
from typing import Annotated, Any, NamedTuple, get_args, get_origin, overload

from ._protocol import missing_records
from ._protocol.answers import DATABASE_FAILURE, DATABASE_OUTAGE, NEVER_CAME, escape
from ._protocol.missing_records import IfNoRecord
from ._protocol.signing import (
    Secrets,
    VerifiedQuery,
    needs_verification,
    reject,
    verify_call,
    with_header_parameters,
)
from .barrier import Barrier, Json, parameter
from .databases import (
    AsyncSource,
    Database,
    InvalidUsage,
    NotReplicated,
    Source,
    UnstorableText,
    Work,
    transact,
    use,
)
from .databases.outages import is_database_failure
from .databases.prepared import ReadOnly, Unsupported
from .errors import InvalidPayload, NotVerified, Refused
from .io import run
from .outcomes import state
from .reservations import Column
from .values import InvalidValue, from_json, is_converted, parameter_types, split_stored
from .xa import Branch

type Participant = Callable[..., Any]
"""A participant's function. It takes a cursor, connection or session in an open transaction, and the payload.
It returns the response body as a JSON value, and must neither commit nor roll back."""

type OnCommit = Callable[[], object] | None

logger = logging.getLogger(__name__)


class Response(NamedTuple):
    """An HTTP response for the coordinator.

    Attributes:
        status: The HTTP status code.
        body: The body, as JSON text.
        content_type: The value of the Content-Type header.
    """

    status: int
    body: str
    content_type: str = "application/json"


class _Unauthorized(Response):
    """The response to a call that was not verified.

    It can be awaited or used directly. The database is never opened for such a call, so it is unknown whether
    the caller is asynchronous.
    """

    def __await__(self) -> Generator[None, None, Response]:
        yield from ()
        return Response(*self)


@overload
def answer_call(
    connect: AsyncSource,
    work: Participant,
    query: Mapping[str, Any],
    body: bytes,
    *,
    if_no_record: IfNoRecord = "ask",
    on_commit: OnCommit = None,
    method: str = "POST",
    path: str | None = None,
    headers: Mapping[str, str] | None = None,
    signing_secret: Secrets = None,
) -> Awaitable[Response]: ...
@overload
def answer_call(
    connect: Source,
    work: Participant,
    query: Mapping[str, Any],
    body: bytes,
    *,
    if_no_record: IfNoRecord = "ask",
    on_commit: OnCommit = None,
    method: str = "POST",
    path: str | None = None,
    headers: Mapping[str, str] | None = None,
    signing_secret: Secrets = None,
) -> Response: ...
def answer_call(
    connect: Source,
    work: Participant,
    query: Mapping[str, Any],
    body: bytes,
    *,
    if_no_record: IfNoRecord = "ask",
    on_commit: OnCommit = None,
    method: str = "POST",
    path: str | None = None,
    headers: Mapping[str, str] | None = None,
    signing_secret: Secrets = None,
) -> Response | Awaitable[Response]:
    """Handle one call to a participant, in a framework that has no decorator.

    `work` runs in a database transaction behind a `Barrier`, so it takes effect at most once however often
    the call is retried. In an XA transaction, the database transaction is prepared instead of committed, and
    the same URL also handles the decision.

    Args:
        connect: The database, as for `Barrier.call`. If it is asynchronous, await the result.
        work: Called as `work(handle, payload)` with a cursor, connection or session and the parsed body (None
            if it is empty). It returns a JSON value or raises `Refused`, and must neither commit nor roll
            back.
        query: The query parameters of the request.
        body: The body of the request.
        if_no_record: What a compensation does if its action has succeeded, but has no record in this
            database: "ask" an operator, which is the default, "run" or "skip". See `Barrier.call`.
        on_commit: An optional callback, called once this call commits `work`, even if the commit may have
            missed a standby. It is not called for a duplicate, a refusal or a null compensation, or in an XA
            transaction.
        method: The HTTP method of the request, for its signature. Defaults to POST.
        path: The percent-decoded path, for the signature. Required if there is a secret.
        headers: The request headers. Required if there is a secret, or the caller signs its calls.
        signing_secret: One or more secrets for verifying the call. Defaults to the environment variable
            QUORUMLOG_SIGNING_SECRET, if it is set.

    Returns:
        The response to send: 200 with the result of `work`; 409 if the call is refused or its payload is
        invalid; 400 if a message's payload is invalid, the query is invalid, or the database does not support
        XA; 401 if the signature is missing or wrong; 503 if an XA call reached a read-only server, the commit
        may have missed a synchronous standby, or the database failed while delivering a message.

    Raises:
        ValueError: `if_no_record` is invalid.
        Exception: Anything else that `work` or the database raises. Respond with 500, as frameworks do by
            default, and the coordinator retries.
    """
    missing_records.check(if_no_record)
    if needs_verification(query, signing_secret):
        try:
            query = _verify(method, path, query, headers, body, signing_secret)
        except NotVerified as error:
            return unauthorized(error)
    elif headers and not isinstance(query, VerifiedQuery):
        query = with_header_parameters(query, headers)

    def run_work(database: Database) -> Coroutine[Any, Any, Response]:
        def with_payload(handle: Any) -> Any:
            return work(handle, _parse(body, _payload_type(work)))

        return _answer(database, query, with_payload, on_commit, if_no_record)

    return _run_with_database(connect, query, run_work)


@overload
def answer_check_back(
    connect: AsyncSource,
    query: Mapping[str, Any],
    *,
    method: str = "GET",
    path: str | None = None,
    headers: Mapping[str, str] | None = None,
    signing_secret: Secrets = None,
) -> Awaitable[Response]: ...
@overload
def answer_check_back(
    connect: Source,
    query: Mapping[str, Any],
    *,
    method: str = "GET",
    path: str | None = None,
    headers: Mapping[str, str] | None = None,
    signing_secret: Secrets = None,
) -> Response: ...
def answer_check_back(
    connect: Source,
    query: Mapping[str, Any],
    *,
    method: str = "GET",
    path: str | None = None,
    headers: Mapping[str, str] | None = None,
    signing_secret: Secrets = None,
) -> Response | Awaitable[Response]:
    """Handle a check-back: a query for the outcome of a message's local transaction, or of an earlier call.

    Args:
        connect, query, method, path, headers, signing_secret: As for `answer_call`.

    Returns:
        The response to send. For a message: 200 if its local transaction committed, and otherwise 409, after
        which it can no longer commit. For another call: 200 with its result if it succeeded, 409 if it was
        refused or compensated, and 404 if it never arrived. 400 if the query is invalid, 401 if the
        signature is missing or wrong, and 503 if the record may have missed a synchronous standby.
    """
    if needs_verification(query, signing_secret):
        try:
            query = _verify(method, path, query, headers, b"", signing_secret)
        except NotVerified as error:
            return unauthorized(error)

    async def answer(database: Database) -> Response:
        try:
            barrier = Barrier.from_query(query)
        except ValueError as error:
            return _respond(400, {"message": str(error)})
        op = parameter(query, "op")
        try:
            if op == "msg":
                was_committed = await barrier.was_committed_on(database)
                return _respond(200, None) if was_committed else _respond(409, {"message": "not committed"})
            row = await transact(database, barrier.outcome)
        except NotReplicated as error:
            return _respond(503, {"message": str(error)})
        except Refused as refusal:
            return _respond(409, {"message": str(refusal)})
        if row is None:
            return _respond(404, {"message": NEVER_CAME})
        answer = json.loads(split_stored(row.answer)[0])
        if state(op, row.reason) == "done":
            return _respond(200, answer)
        return _respond(409, {"message": answer or "compensated before it arrived"})

    response: Response | Awaitable[Response] = use(connect, answer)
    return response


def answer_reservation(
    connect: Source, column: Column, query: Mapping[str, Any], body: bytes
) -> Response | Awaitable[Response]:
    """Handle one call to a reservation endpoint. If the database is asynchronous, await the result."""

    async def answer(database: Database) -> Response:
        async def work() -> None:
            await column.work(database, query, _parse(body))

        try:
            is_reserve = parameter(query, "op") == "reserve"
        except ValueError as error:
            return _respond(400, {"message": str(error)})
        if not is_reserve:
            return await _answer(
                database, query, lambda handle: work() if database.is_asynchronous else run(work())
            )
        try:
            return _respond(200, await column.reserve(database, _parse(body)))
        except NotReplicated as error:
            return _respond(503, {"message": str(error)})
        except Refused as refusal:
            return _respond(409, {"message": str(refusal)})

    return _run_with_database(connect, query, answer)


def unauthorized(error: NotVerified) -> Response:
    """Return the response to a call that was not verified. The coordinator shows its message, and retries."""
    return _Unauthorized(*_respond(401, {"message": str(error)}))


def _verify(
    method: str,
    path: str | None,
    query: Mapping[str, Any],
    headers: Mapping[str, str] | None,
    body: bytes,
    secrets: Secrets,
) -> Mapping[str, Any]:
    if path is None or headers is None:
        return reject(query, "a signing secret is set, but the handler did not pass path and headers")
    return verify_call(method, path, query, headers, body, signing_secret=secrets)


def _run_with_database(
    connect: Source, query: Mapping[str, Any], answer: Callable[[Database], Coroutine[Any, Any, Response]]
) -> Response | Awaitable[Response]:
    """Run `answer` on a connection. For a message, respond with 503 if the database fails."""
    if not _is_message(query):
        response: Response | Awaitable[Response] = use(connect, answer)
        return response
    is_database_fault = True  # any error before a connection is open is the database's fault
    opened: list[Database] = []

    async def attempt(database: Database) -> Response:
        nonlocal is_database_fault
        is_database_fault = False
        opened.append(database)
        try:
            return await answer(database)
        except Exception as error:
            is_database_fault = is_database_failure(database, error)
            raise

    def failure_response(error: Exception) -> Response:
        if not is_database_fault or isinstance(error, InvalidUsage):
            raise error
        logger.error("the database has failed, and the message will be retried", exc_info=error)
        prefix = DATABASE_FAILURE if opened and opened[0].has_started_work else DATABASE_OUTAGE
        return _respond(503, {"message": f"{prefix}: {type(error).__name__}"})

    async def finish(pending: Awaitable[Response]) -> Response:
        try:
            return await pending
        except Exception as error:
            return failure_response(error)

    try:
        response = use(connect, attempt)
    except Exception as error:
        return failure_response(error)
    return finish(response) if inspect.isawaitable(response) else response


def _is_message(query: Mapping[str, Any]) -> bool:
    try:
        return parameter(query, "trans_type") == "msg"
    except ValueError:
        return False


async def _answer(
    database: Database,
    query: Mapping[str, Any],
    work: Work,
    on_commit: OnCommit = None,
    if_no_record: IfNoRecord = "ask",
) -> Response:
    try:
        is_xa = parameter(query, "trans_type") == "xa"
        call = Branch(query) if is_xa else Barrier.from_query(query)
    except ValueError as error:
        return _respond(400, {"message": str(error)})
    try:
        if isinstance(call, Barrier):
            response = _respond(200, await call.call_on(database, work, if_no_record=if_no_record))
        else:
            response = _respond(200, await call.call_on(database, work))
    except NotReplicated as error:  # committed here, so the retry is a duplicate and runs no callback
        response = _respond(503, {"message": str(error)})
    except ReadOnly as error:
        return _respond(503, {"message": str(error)})
    except (Unsupported, UnstorableText) as error:
        return _respond(400, {"message": str(error)})
    except Refused as refusal:
        is_retried = isinstance(refusal, InvalidPayload) and _is_message(query)  # a deploy may make it valid
        return _respond(400 if is_retried else 409, {"message": str(refusal)})
    if on_commit is not None and isinstance(call, Barrier) and call.has_run_work:
        on_commit()
    return response


def _payload_type(work: Participant) -> Any:
    types = [*parameter_types(work).values()]
    return types[1] if len(types) > 1 else Any


def _parse(payload: bytes, annotation: Any = Any) -> Any:
    """Decode a payload, which is None if it is empty. Raises InvalidPayload, which is a refusal.

    Call this inside the work, so that a null compensation succeeds whatever its payload is.
    """
    if payload.strip() == b"{}" and _empty_object_means_none(annotation):
        return None
    try:
        return from_json(payload or b"null", annotation)
    except InvalidValue as error:
        raise InvalidPayload(f"the payload is {error}") from None


def _empty_object_means_none(annotation: Any) -> bool:
    """Return whether `{}` means None, as `to_payload` encodes it. For a dict, it means an empty dict."""
    if get_origin(annotation) is Annotated:
        return _empty_object_means_none(get_args(annotation)[0])
    members = get_args(annotation)
    kinds = [get_origin(member) or member for member in (annotation, *members)]
    dicts = [kind for kind in kinds if isinstance(kind, type) and issubclass(kind, Mapping)]
    may_be_empty = any(not getattr(kind, "__required_keys__", ()) for kind in dicts)
    return type(None) in members and not may_be_empty and is_converted(annotation)


def _respond(status: int, content: Json) -> Response:
    """Build a response with `content` as JSON, escaping DTM's result keywords such as FAILURE."""
    return Response(status, escape(json.dumps(content)))
