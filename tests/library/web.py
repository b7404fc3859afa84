"""Sends requests to the applications of each framework, without a server."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import parse_qs, unquote

import django
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer
from django.conf import settings
from fastapi import FastAPI
from flask import Flask
from starlette.applications import Starlette
from starlette.routing import Route

import quorumlog as quorumlog
from tests.support.ports import free_port


class Request(NamedTuple):
    method: str
    path: str
    query: str
    body: bytes = b""
    headers: dict[str, str] | None = None


type Reply = tuple[int, str]
"""The status and the text."""


def ask_aiohttp(app: Any, request: Request) -> Reply:
    async def ask() -> Reply:
        fresh = web.Application()  # an application runs on one event loop only
        for route in app.router.routes():
            fresh.router.add_route(route.method, route.resource.canonical, route.handler)
        async with TestClient(TestServer(fresh, port=free_port())) as client:
            url = f"{request.path}?{request.query}"
            async with client.request(
                request.method, url, data=request.body, headers=request.headers
            ) as response:
                return response.status, await response.text()

    return asyncio.run(ask())


def ask_asgi(app: Any, request: Request, headers: dict[str, str] | None = None) -> Reply:
    sent: list[dict[str, Any]] = []

    async def receive() -> dict[str, Any]:
        return {"type": "http.request", "body": request.body}

    async def send(message: dict[str, Any]) -> None:
        sent.append(message)

    lines = [(name.encode(), value.encode()) for name, value in (headers or request.headers or {}).items()]
    scope = {"type": "http", "method": request.method, "path": unquote(request.path), "headers": lines}
    try:
        asyncio.run(app(scope | {"query_string": request.query.encode()}, receive, send))
    except Exception:  # which comes after a 500, for the server's log
        if not sent or sent[0]["status"] != 500:
            raise
    return sent[0]["status"], b"".join(message["body"] for message in sent[1:]).decode()


def ask_flask(app: Any, request: Request) -> Reply:
    url = f"{request.path}?{request.query}"
    response = app.test_client().open(url, method=request.method, data=request.body, headers=request.headers)
    return response.status_code, response.text


def set_up_django(path: str | Path = ":memory:") -> Any:
    """Return Django's connection, now for this SQLite file. A process can set Django up only once."""
    if not settings.configured:
        settings.configure(
            DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
        )
        django.setup()
    from django.db import connection, connections
    from django.db.backends.base.base import BaseDatabaseWrapper

    BaseDatabaseWrapper.close(connections["default"])  # SQLite's own `close` keeps one in memory open
    connection.settings_dict["NAME"] = path
    return connection


def ask_django(urls: Any, request: Request) -> Reply:
    from django.test import Client, override_settings

    with override_settings(
        ROOT_URLCONF=type("Urls", (), {"urlpatterns": urls}), ALLOWED_HOSTS=["testserver"]
    ):
        client = Client(enforce_csrf_checks=True, raise_request_exception=False)
        url = f"{request.path}?{request.query}"
        response = client.generic(
            request.method, url, request.body, "application/json", headers=request.headers
        )
    return response.status_code, response.text


# --- applications with a participant at /do, and a check-back at /check -------------------------------------


def with_aiohttp(connect: Any, work: Any, request: Request) -> Reply:
    app = web.Application()
    app.add_routes([web.post("/do", quorumlog.aiohttp_participant(connect)(work))])
    app.add_routes([web.get("/check", quorumlog.aiohttp_check_back(connect))])
    return ask_aiohttp(app, request)


def with_django(connect: Any, work: Any, request: Request) -> Reply:
    set_up_django()
    from django.urls import path

    do, check = quorumlog.django_participant(connect)(work), quorumlog.django_check_back(connect)
    return ask_django([path("do", do), path("check", check)], request)


def with_fastapi(connect: Any, work: Any, request: Request) -> Reply:
    app = FastAPI()
    app.post("/do")(quorumlog.fastapi_participant(connect)(work))
    app.get("/check")(quorumlog.fastapi_check_back(connect))
    return ask_asgi(app, request)


def with_starlette(connect: Any, work: Any, request: Request) -> Reply:
    do, check = quorumlog.fastapi_participant(connect)(work), quorumlog.fastapi_check_back(connect)
    return ask_asgi(Starlette(routes=[Route("/do", do, methods=["POST"]), Route("/check", check)]), request)


def with_flask(connect: Any, work: Any, request: Request) -> Reply:
    app = Flask("shop")
    app.post("/do")(quorumlog.flask_participant(connect)(work))
    app.get("/check")(quorumlog.flask_check_back(connect))
    return ask_flask(app, request)


def without_framework(connect: Any, work: Any, request: Request) -> Reply:
    query = parse_qs(request.query, keep_blank_values=True)
    head: Any = {"method": request.method, "path": request.path, "headers": request.headers or {}}
    try:
        if request.path == "/check":
            response = quorumlog.answer_check_back(connect, query, **head)
        else:
            response = quorumlog.answer_call(connect, work, query, request.body, **head)
    except ZeroDivisionError:
        return 500, ""
    return response.status, response.body


FRAMEWORKS: dict[str, Callable[[Any, Any, Request], Reply]] = {
    "aiohttp": with_aiohttp,
    "django": with_django,
    "fastapi": with_fastapi,
    "flask": with_flask,
    "none": without_framework,
    "starlette": with_starlette,
}
