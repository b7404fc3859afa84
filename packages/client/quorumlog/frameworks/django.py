"""Participants, check-backs and reservations for Django."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from .._protocol.answers import BARRIER_HEADERS
from .._protocol.missing_records import IfNoRecord
from .._protocol.signing import Secrets
from ..databases import Source
from ..reservations import RESERVED_S, Column
from ..responses import Participant
from .calls import Call, Responder, check_back, participant, reservations
from .parameters import Function

if TYPE_CHECKING:
    import django.http

type DjangoView = Callable[..., django.http.HttpResponse]


def django_participant(
    connect: Source, *, signing_secret: Secrets = None, if_no_record: IfNoRecord = "ask"
) -> Callable[[Participant], DjangoView]:
    """Return a decorator that turns a function into the Django view of a participant.

        @django_participant(django.db.connection)
        def take(cursor, count): ...

    The function receives a cursor, connection or session in an open transaction, and the payload converted to
    its annotated type. Its return value becomes the response. It must neither commit nor roll back. Raise
    `Refused` to reject the work (409); after any other exception the coordinator retries. Idempotency comes
    from a `Barrier`, so call `create_table` first.

    Other parameters receive the route's path parameters by name, and `request` receives the request. The view
    is exempt from CSRF protection, and from ATOMIC_REQUESTS for its database.

    Args:
        connect: The service's database, which must be synchronous: `django.db.connection`, or
            `connections[alias]`; a function that opens a connection; or a SQLAlchemy engine or sessionmaker.
            With a Django connection, the function can use models and `transaction.on_commit`.
        signing_secret: One or more secrets for verifying calls. Unverified calls get 401. Defaults to the
            environment variable QUORUMLOG_SIGNING_SECRET, if it is set.
        if_no_record: What a compensation does if its action has succeeded, but has no record in this
            database: "ask" an operator, which is the default, "run" or "skip". See `Barrier.call`.

    Raises:
        TypeError: `connect` cannot give each request its own connection, or a route or view decorator is
            applied below this decorator instead of above it.
        ValueError: A secret is empty or malformed, or `if_no_record` is invalid.
    """
    return participant(connect, signing_secret, if_no_record, _view)


def django_check_back(connect: Source, *, signing_secret: Secrets = None) -> DjangoView:
    """Return a Django view that answers check-backs.

    Route GET requests for the `check_back` URL of a `Message`, saga step or outbox message to it. It uses the
    barrier table to report whether the local transaction committed, or the outcome of an earlier call.

    `connect`, `signing_secret` and the exceptions are the same as for `django_participant`.
    """
    return check_back(connect, signing_secret, _view)


def django_reservations(
    connect: Source,
    table: str,
    *,
    key: str,
    column: str,
    reserved_s: int = RESERVED_S,
    signing_secret: Secrets = None,
) -> DjangoView:
    """Return a Django view: a ready-made participant that reserves amounts from a column.

    Route POST requests to it, and use its URL for every call of a TCC transaction, saga or XA transaction.
    The payload is `{"key": "apples", "amount": 3}`, and the call is refused if too little is left. To reserve
    before the transaction starts, post to `?op=reserve` with `"reservation": NAME` in the payload, and give
    the transaction the same payload. Call `reservations.create_table` first.

    Args:
        connect, signing_secret: As for `django_participant`.
        table: The name of your table, optionally with its schema.
        key: The name of the unique column that identifies a row.
        column: The name of the integer column that holds the available amount.
        reserved_s: Seconds until a reservation expires unless a transaction takes it over. Defaults to 600.

    Raises:
        TypeError: `connect` cannot give each request its own connection.
        ValueError: A name is not a plain SQL identifier, `reserved_s` is less than 1, or a secret is empty or
            malformed.
    """
    return reservations(
        connect, Column(table, key=key, column=column, reserved_s=reserved_s), signing_secret, _view
    )


class _AllAliases(set[str]):
    """Exempts a view from ATOMIC_REQUESTS for every database, without reading the settings at import."""

    def __contains__(self, alias: object) -> bool:
        return True


def _view(
    responder: Responder, connect: Source, secrets: Secrets, function: Function | None = None
) -> DjangoView:
    from django.http import HttpRequest, HttpResponse
    from django.views.decorators.csrf import csrf_exempt

    from ..databases.django import recognize

    # The barrier commits its own transaction. A function may return the connection of any alias.
    database = recognize(connect)
    exempt = _AllAliases() if database is None else {database.alias}
    if function is not None:
        exempt.update(getattr(function.work, "_non_atomic_requests", ()))

    def view(request: HttpRequest, /, *unnamed: Any, **path: Any) -> HttpResponse:
        call = Call(
            request.GET,
            request.body,
            lambda: (str(request.method), request.path, request.META.get("SCRIPT_NAME", ""), request.headers),
            lambda function: function.bind(path, unnamed, request),
        )
        status, text, content_type = call.respond(responder, connect, secrets)
        if status != 200 and not call.is_committed and request.resolver_match is not None:
            _roll_back_request(exempt)
        return HttpResponse(text, status=status, content_type=content_type, headers=BARRIER_HEADERS)

    view._non_atomic_requests = exempt  # type: ignore[attr-defined]
    exempted: DjangoView = csrf_exempt(view)  # the coordinator has no cookies, and so no CSRF token
    return exempted


def _roll_back_request(exempt: set[str]) -> None:
    """Roll back ATOMIC_REQUESTS transactions in other databases, as Django would on an exception."""
    from django.db import connections

    for connection in connections.all(initialized_only=True):
        is_atomic = connection.settings_dict["ATOMIC_REQUESTS"] and connection.alias not in exempt
        if is_atomic and connection.in_atomic_block:
            connection.set_rollback(True)
