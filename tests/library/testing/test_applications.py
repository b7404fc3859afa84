"""Real applications of FastAPI, Starlette, Flask and Django as the services of a test."""

import asyncio
from contextlib import asynccontextmanager, closing
from typing import Annotated

import flask
import pytest
from anyio import from_thread
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.test import override_settings
from django.urls import path
from fastapi import BackgroundTasks, Depends, FastAPI, Request
from starlette.applications import Starlette
from starlette.routing import Route

from quorumlog import (
    Refused,
    RolledBack,
    Run,
    Schedule,
    SyncWorkflowClient,
    Workflows,
    create_table,
    django_participant,
    fastapi_participant,
    flask_participant,
    outbox,
)
from quorumlog.testing import everywhere, run_once
from tests.library.web import set_up_django

URL = "http://wallet:8082"
SECRET = "whsec_" + "a" * 32


def pay(cursor, euros: int) -> int:
    cursor.execute(f"UPDATE wallet SET euros = euros - {euros} WHERE euros >= {euros}")  # noqa: S608
    if not cursor.rowcount:
        raise Refused("not enough money")
    return euros


def refund(cursor, euros: int) -> None:
    cursor.execute(f"UPDATE wallet SET euros = euros + {euros}")  # noqa: S608


async def checkout(run: Run, euros: int) -> int:
    paid = await run.post(f"{URL}/pay", euros, undo=f"{URL}/refund")
    await run.step(lambda: None)
    return paid


def calling(*urls: str):
    async def call(run: Run) -> list:
        return [await run.post(url) for url in urls]

    return Workflows("shop").workflow(call)


def blocking_middleware(get_response):
    return lambda request: get_response(request)


@pytest.fixture(params=["fastapi", "starlette", "flask", "django wsgi", "django asgi"])
def wallet(request, connect, tmp_path):
    """An application that accepts only signed calls."""
    options = {"signing_secret": SECRET}
    if request.param == "starlette":
        view = fastapi_participant(connect, **options)
        yield Starlette(routes=[Route(f"/{f.__name__}", view(f), methods=["POST"]) for f in (pay, refund)])
    elif request.param.startswith("django"):
        view = django_participant(connection := set_up_django(tmp_path / "bank.db"), **options)
        urls = type("Urls", (), {"urlpatterns": [path(f.__name__, view(f)) for f in (pay, refund)]})
        middleware = [
            "django.middleware.common.CommonMiddleware",
            "django.middleware.csrf.CsrfViewMiddleware",
            f"{__name__}.blocking_middleware",
        ]
        with override_settings(ROOT_URLCONF=urls, ALLOWED_HOSTS=["wallet"], MIDDLEWARE=middleware):
            yield WSGIHandler() if request.param == "django wsgi" else ASGIHandler()
        connection.close()
    else:
        is_flask = request.param == "flask"
        app = flask.Flask("wallet") if is_flask else FastAPI()
        for work in pay, refund:
            view = (flask_participant if is_flask else fastapi_participant)(connect, **options)
            app.post(f"/{work.__name__}")(view(work))
        yield app


@pytest.mark.slow
def test_a_decorated_participant(wallet, connect) -> None:
    def fresh() -> None:
        with closing(connect()) as db:
            db.executescript(
                "DELETE FROM dtm_barrier; DROP TABLE IF EXISTS wallet;"
                "CREATE TABLE wallet AS SELECT 10 AS euros"
            )

    def left() -> int:
        with closing(connect()) as db:
            return db.execute("SELECT euros FROM wallet").fetchone()[0]

    create_table(connect)
    signed = Workflows("shop", signing_secret=SECRET).workflow(checkout)
    setup = {"fresh": fresh, "services": {URL: wallet}}
    assert (run_once(signed, 6, **setup), left()) == (6, 4)
    with pytest.raises(RolledBack, match="not enough money"):
        run_once(signed, 100, **setup)
    with pytest.raises(AssertionError, match="401"):
        run_once(Workflows("shop").workflow(checkout), 6, **setup)
    everywhere(signed, 6, check=lambda outcome: left() == (10 if outcome.rolled_back else 4), **setup)


def test_the_headers_of_a_worker_arrive() -> None:
    app = flask.Flask("wallet")
    app.post("/who")(lambda: [flask.request.headers["Authorization"]])
    flows = Workflows("shop", headers={URL: {"Authorization": "Bearer ann"}})
    assert run_once(flows.workflow(calling(f"{URL}/who").function), services={URL: app}) == [["Bearer ann"]]


def opens():
    yield "dependency"


@pytest.mark.slow
def test_a_lifespan_dependencies_and_routes_with_def(connect) -> None:
    log, flows = [], Workflows("shop", "http://127.0.0.1:23999")

    @flows.workflow
    async def other(run: Run) -> str:
        return "other"

    async def heartbeat() -> None:
        while True:  # noqa: ASYNC110
            await asyncio.sleep(1)

    @asynccontextmanager
    async def lifespan(app):
        beating = asyncio.create_task(heartbeat())
        async with flows, outbox.Relay(connect):
            await other.schedule("nightly", Schedule("@midnight"))
            log.append("startup")
            yield {"pool": "state"}
        log.append(("shutdown", beating.cancel()))

    app = FastAPI(lifespan=lifespan)

    @app.post("/a b")
    def route(request: Request, q: str, tasks: BackgroundTasks, opened: Annotated[str, Depends(opens)]):
        from_thread.run(asyncio.sleep, 1)
        tasks.add_task(asyncio.sleep, 60)  # beyond the timeout of the call
        return [request.state.pool, opened, q, SyncWorkflowClient("shop").run(other, "other-1")]

    @flows.workflow
    async def call(run: Run) -> list:
        await run.sleep(365 * 86_400)
        return await run.post(f"{URL}/a b?q=é")

    services = {URL: app, "http://alias": app}
    assert run_once(call, services=services) == ["state", "dependency", "é", "other"]
    assert log == ["startup", ("shutdown", True)]
    log.clear()
    everywhere(call, services=services, check=lambda outcome: log == ["startup"])
    assert log == ["startup", ("shutdown", True)]


@pytest.mark.slow
def test_the_errors_of_an_application_reach_the_test() -> None:
    @asynccontextmanager
    async def lifespan(app):
        yield 1 / 0

    with pytest.raises(ZeroDivisionError):
        run_once(calling(), services={URL: FastAPI(lifespan=lifespan)})

    app = FastAPI()
    app.post("/route")(lambda: 1 / 0)

    @app.post("/task")
    def with_task(tasks: BackgroundTasks) -> None:
        tasks.add_task(lambda: 1 / 0)

    @app.post("/hangs")
    async def hangs() -> None:
        await asyncio.sleep(60)

    with pytest.raises(AssertionError, match="the last one: ZeroDivisionError"):
        run_once(calling(f"{URL}/route"), services={URL: app})
    with pytest.raises(ZeroDivisionError):
        run_once(calling(f"{URL}/task"), services={URL: app})
    with pytest.raises(AssertionError, match="no answer in time"):
        run_once(calling(f"{URL}/hangs"), services={URL: app})


def test_the_longest_prefix_of_whole_segments_gets_the_whole_path() -> None:
    def named(name: str):
        def application(environ, start_response):
            start_response("200 OK", [])
            return [f'"{name} {environ["PATH_INFO"]}"'.encode()]

        return application

    services = {"http://a/": named("root"), "http://a/pay": named("pay")}
    urls = "http://a/pay", "http://a/pay/1", "http://a/payback"
    assert run_once(calling(*urls), services=services) == ["pay /pay", "pay /pay/1", "root /payback"]
    with pytest.raises(AssertionError, match="no handler for http://ab/pay"):
        run_once(calling("http://ab/pay"), services=services)
