"""A participant gets from FastAPI what any endpoint gets."""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from typing import TYPE_CHECKING, Annotated, Any

import pytest
from fastapi import (
    APIRouter,
    BackgroundTasks,
    Body,
    Cookie,
    Depends,
    FastAPI,
    Header,
    HTTPException,
    Query,
    Response,
    Security,
)
from fastapi import Request as HttpRequest
from fastapi.security import SecurityScopes
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.pool import NullPool
from starlette.authentication import AuthCredentials, requires

from quorumlog import Refused, fastapi_participant
from quorumlog.databases.base import RowExists
from quorumlog.xa import Branch
from tests.library.bank import START, Bank
from tests.library.cancelled_waits import cancelled_waits
from tests.library.web import Reply, Request, ask_asgi

if TYPE_CHECKING:
    from sqlite3 import Cursor

    from pydantic import EmailStr

TOKEN = {"x-token": "ann"}


def logged_in(x_token: str = Header("")) -> str:
    if not x_token:
        raise HTTPException(401)
    return x_token


User = Annotated[str, Depends(logged_in)]


class Order(BaseModel):
    count: int


def serve(connect: Any, work: Any, path: str = "/do") -> FastAPI:
    app = FastAPI()
    app.post(path)(fastapi_participant(connect)(work))
    app.openapi()
    return app


def ask(app: Any, op: str = "action", body: Any = 3, more: str = "", **options: Any) -> Reply:
    query = f"gid=g&trans_type={options.get('kind', 'saga')}&branch_id=01&op={op}{more}"
    content = b"" if body is None else json.dumps(body).encode()
    headers = {"content-type": "application/json"} | options.get("headers", TOKEN)
    return ask_asgi(app, Request("POST", options.get("path", "/do"), query, content), headers)


def last(cursor: Cursor, count: int, user: EmailStr = Depends(logged_in)) -> Any:  # noqa: B008
    return [count, user]


def between(cursor: Cursor, user: User, count: int) -> Any:
    return [count, user]


def first(user: User, cursor: Cursor, count: int) -> Any:
    return [count, user]


def by_keyword(
    cursor: Cursor, *, user: Annotated[str, Security(logged_in, scopes=["pay"])], count: int
) -> Any:
    return [count, user]


def without_payload(cursor: Cursor, user: User) -> Any:
    return [3, user]


def called_request(cursor: Cursor, count: Annotated[int, Body()], request: User) -> Any:
    return [count, request]


@pytest.mark.parametrize("work", [last, between, first, by_keyword, without_payload, called_request])
def test_a_dependency_runs_for_every_call(bank: Bank, work: Any) -> None:
    app = serve(bank.connect, work)
    for op, kind in (("action", "saga"), ("compensate", "saga"), ("rollback", "xa")):
        assert ask(app, op, headers={}, kind=kind)[0] == 401
    assert bank.rows() == set()
    assert ask(app) == (200, '[3, "ann"]')
    assert ask(app, headers={})[0] == 401, "a duplicate would get the recorded answer"


def test_parameters_of_every_kind(bank: Bank) -> None:
    def work(
        request: HttpRequest,
        cursor: Cursor,
        order: Order,
        shelf: int,
        gid: str,
        scopes: SecurityScopes,
        x_token: Annotated[str, Header()],
        flavour: str = Cookie(),
        limit: int = Query(5),
        floor: int = 0,
        is_free: bool = False,
    ) -> Any:
        return [request.method, order.count, shelf, gid, x_token, flavour, limit, floor, is_free]

    app = serve(bank.connect, work, "/{floor}/{shelf}")
    options = {"body": {"count": 3}, "headers": TOKEN | {"cookie": "flavour=mint"}}
    assert [ask(app, path=path, **options)[0] for path in ("/1/x", "/x/1")] == [422, 422]
    _, text = ask(app, more="&limit=9&is_free=true", path="/1/2", **options)
    assert json.loads(text) == ["POST", 3, 2, "g", "ann", "mint", 9, 1, False]
    shown = app.openapi()["paths"]["/{floor}/{shelf}"]["post"]["parameters"]
    assert {each["name"] for each in shown} == {"shelf", "gid", "x-token", "flavour", "limit"}


def test_a_required_query_parameter(bank: Bank) -> None:
    app = serve(bank.connect, lambda cursor, count, unit: unit)
    assert (ask(app)[0], ask(app, more="&unit=kg")) == (422, (200, '"kg"'))


def test_a_local_dependency_with_yield_and_its_override(bank: Bank) -> None:
    events = []

    def lease() -> Iterator[str]:
        try:
            yield "real"
        finally:
            events.append(bank.balance())

    app = FastAPI()

    @app.post("/do")
    @fastapi_participant(bank.connect)
    def take(cursor: Cursor, count: int, name: Annotated[str, Depends(lease)]) -> str:
        cursor.execute("UPDATE account SET balance = balance - 1")
        return name

    assert (ask(app), events) == ((200, '"real"'), [START - 1])
    app.dependency_overrides[lease] = lambda: "fake"
    assert ask(app, "compensate") == (200, '"fake"')


def test_dependencies_that_read_the_body(bank: Bank) -> None:
    async def signed(request: HttpRequest) -> int:
        return len(await request.body())

    def counted(order: Order) -> int:
        return order.count

    def work(cursor: Cursor, order: Order, size: int = Depends(signed), count: int = Depends(counted)) -> Any:
        return [order.count, size, count]

    app = serve(bank.connect, work)
    assert ask(app, body={"count": 3}) == (200, "[3, 12, 3]")
    router, outer = APIRouter(), FastAPI()
    router.post("/do")(fastapi_participant(bank.connect)(between))
    outer.include_router(router, dependencies=[Depends(counted)])
    for each in (app, outer):
        status, text = ask(each, body={"count": 3}, more="&phase2_url=http://shop/do", kind="xa")
        assert (status, "the decision of an XA transaction has none" in text) == (400, True)


def test_the_dependency_that_is_the_database(bank: Bank) -> None:
    def get_connection() -> Iterator[Any]:
        raise AssertionError("it is overridden")
        yield

    def work(count: int, cursor: Any = Depends(get_connection)) -> None:  # noqa: B008
        cursor.execute("UPDATE account SET balance = balance - ?", [count])

    app = serve(get_connection, work)
    app.dependency_overrides[get_connection] = bank.connect
    assert (ask(app)[0], ask(app)[0], bank.balance()) == (200, 200, START - 3)


def test_headers_that_a_dependency_sets(bank: Bank) -> None:
    def trace(response: Response) -> None:
        response.headers["x-trace"] = "7"

    app, sent = serve(bank.connect, lambda cursor, _=Depends(trace): None), []  # noqa: B008

    async def noting(scope: Any, receive: Any, send: Any) -> None:
        await app(scope, receive, lambda message: sent.append(message) or send(message))

    assert ask(noting)[0] == 200
    assert dict(sent[0]["headers"]) == {
        b"content-length": b"4",
        b"content-type": b"application/json",
        b"quorumlog-barrier": b"1",
        b"x-trace": b"7",
    }


@pytest.mark.parametrize("is_plain", [False, True])
@pytest.mark.parametrize(
    ("outcomes", "mails"),
    [([None], [1]), ([Refused("no")], []), ([ZeroDivisionError(), None], [2]), ([RowExists(), None], [2])],
)
def test_background_tasks_follow_the_commit(bank: Bank, outcomes: Any, mails: Any, is_plain: bool) -> None:
    sent: list[int] = []

    def work(cursor: Cursor, count: int, tasks: BackgroundTasks) -> None:
        bank.runs += 1
        tasks.add_task(sent.append, bank.runs)
        if error := outcomes[bank.runs - 1]:
            raise error

    app = FastAPI()
    (app.add_route if is_plain else app.add_api_route)(
        "/do", fastapi_participant(bank.connect)(work), methods=["POST"]
    )
    for _ in range(3):
        ask(app)
    assert sent == mails


@pytest.mark.parametrize(("count", "status", "mails"), [(1, 200, [1]), (9, 409, [])])
def test_background_tasks_do_not_wait_for_a_standby(bank: Bank, count: int, status: int, mails: Any) -> None:
    sent: list[int] = []

    def work(cursor: Cursor, count: int, tasks: BackgroundTasks) -> None:
        tasks.add_task(sent.append, count)
        if count > 3:
            raise Refused("too many")

    app = serve(bank.connect, work)
    with cancelled_waits():
        assert ask(app, "action", count)[0] == 503
    assert (ask(app, "action", count)[0], sent) == (status, mails)


def test_no_background_task_if_a_duplicate_wins_after_a_conflict(bank: Bank) -> None:
    class Overtaken(sqlite3.Connection):
        def commit(self) -> None:
            if bank.runs == 0:
                self.rollback()
                bank.call("action")
                raise RowExists
            super().commit()

    with closing(bank.connect()) as connection:
        [[_, _, file]] = connection.execute("PRAGMA database_list")
    sent: list[str] = []

    def audit(tasks: BackgroundTasks) -> BackgroundTasks:
        tasks.add_task(sent.append, "audit")
        return tasks

    def work(cursor: Cursor, mailer: Any = Depends(audit)) -> None:  # noqa: B008
        mailer.add_task(sent.append, "mail")

    app = serve(lambda: sqlite3.connect(file, factory=Overtaken), work)
    assert (ask(app), sent) == ((200, "1"), ["audit"])


def test_an_asynchronous_participant(bank: Bank) -> None:
    with closing(bank.connect()) as connection:
        [[_, _, file]] = connection.execute("PRAGMA database_list")
    sent: list[str] = []

    async def work(connection: Any, count: int, user: User, tasks: BackgroundTasks) -> None:
        tasks.add_task(sent.append, user)
        if count > 3:
            raise HTTPException(409, "too many")

    app = serve(create_async_engine(f"sqlite+aiosqlite:///{file}", poolclass=NullPool), work)
    assert [ask(app, "try", 4)[0], ask(app, "try")[0], ask(app)[0], ask(app)[0]] == [409, 409, 200, 200]
    assert sent == ["ann"]


def test_no_background_task_in_an_xa_branch(bank: Bank, monkeypatch: pytest.MonkeyPatch) -> None:
    async def only_work(branch: Any, database: Any, work: Any) -> Any:  # SQLite cannot prepare
        return work(None)

    monkeypatch.setattr(Branch, "call_on", only_work)

    def work(cursor: Cursor, tasks: BackgroundTasks) -> None:
        tasks.add_task(pytest.fail, "the work is not committed")

    status, text = ask(serve(bank.connect, work), more="&phase2_url=http://shop/do", kind="xa")
    assert (status, "BackgroundTasks cannot be used in an XA branch" in text) == (400, True)


def test_starlettes_guard_above(bank: Bank) -> None:
    app = FastAPI()
    app.post("/do")(requires("pay")(fastapi_participant(bank.connect)(between)))

    def with_scopes(*scopes: str) -> Any:
        return lambda scope, *channels: app(scope | {"auth": AuthCredentials(scopes)}, *channels)

    assert [ask(with_scopes())[0], ask(with_scopes("pay"))[0]] == [403, 200]


def own_session(session: User, count: int) -> None: ...
def own_session_and_default(session: User, count, unit=1) -> None: ...
def own_session_and_query(session: User, count: int, unit: str) -> None: ...
def second_body(cursor: Cursor, count: int, note: str = Body()) -> None: ...
def undefined(cursor: Cursor, user: Annotated[EmailStr, Depends(logged_in)]) -> None: ...
def hiding(inner: Any) -> Any:
    return lambda *args, **kwargs: inner(*args, **kwargs)


@pytest.mark.parametrize(
    ("work", "message"),
    [
        (own_session, "receives the barrier's transaction handle"),
        (own_session_and_default, "receives the barrier's transaction handle"),
        (own_session_and_query, "receives the barrier's transaction handle"),
        (second_body, "the body is the payload"),
        (undefined, "uses a name that does not exist"),
        (hiding(last), "hides the dependencies of last"),
    ],
)
def test_what_cannot_work_is_refused_at_once(bank: Bank, work: Any, message: str) -> None:
    with pytest.raises(TypeError, match=message):
        fastapi_participant(bank.connect)(work)


def test_a_dependency_that_nobody_resolves_is_an_error(bank: Bank, monkeypatch: pytest.MonkeyPatch) -> None:
    plain = FastAPI()
    plain.add_route("/do", fastapi_participant(bank.connect)(last), methods=["POST"])

    def work(cursor: Cursor, count: int, user: Later = None) -> None: ...  # noqa: F821

    early = serve(bank.connect, work)
    monkeypatch.setitem(globals(), "Later", User)
    assert (ask(plain)[0], ask(early)[0], bank.rows()) == (500, 500, set())
