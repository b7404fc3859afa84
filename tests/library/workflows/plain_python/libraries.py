"""Results and errors as popular libraries make them, with what a workflow does with each.

A *use* is a function of the value. One in `halts` must halt, and any other must agree with plain Python.
"""

import asyncio
import email.policy
import http.cookies
import json
import smtplib
import socket
import sqlite3
import subprocess
import urllib.error
import urllib.request
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from contextlib import closing, contextmanager
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from operator import attrgetter
from typing import Any, NamedTuple
from uuid import UUID

import aiohttp
import asyncpg
import grpc
import httpx
import jinja2
import multidict
import pydantic
import pymysql
import requests
import sqlalchemy as sa
import werkzeug.datastructures
import yarl
from asyncpg.pgproto import pgproto
from django.utils.datastructures import MultiValueDict
from sqlalchemy import orm
from sqlalchemy.ext.mutable import MutableDict, MutableList

from quorumlog import Refused

ID = UUID("5b1f0c0e-7d0a-4c57-9a55-3f6f3c1d2e4b")
SECRET = "902211807364"
"""No message shows it, so no journal may have it."""


type Use = Callable[[Any], object]


class Case(NamedTuple):
    make: Callable[[], Any]
    uses: tuple[Use, ...]
    halts: dict[Use, str]
    """Further uses, each with a part of the reason for its halt."""


RESULTS: dict[str, Case] = {}
REFUSED_RESULTS: dict[str, Callable[[], Any]] = {}
ERRORS: dict[str, Case] = {}


def result(name: str, make: Callable[[], Any], *uses: Use) -> None:
    RESULTS[name] = Case(make, uses, {})


def error(*uses: Use, halts: dict[Use, str] | None = None):
    return lambda make: ERRORS.setdefault(make.__name__, Case(make, uses, halts or {}))


# --- results ------------------------------------------------------------------------------------------------


class Guest(pydantic.BaseModel, frozen=True):
    id: UUID
    name: str = "Kari"
    extra: dict[str, Any] = {}


@dataclass(frozen=True, slots=True)
class Seat:
    id: UUID


class Pair(NamedTuple):
    id: UUID
    count: int


class Base(orm.DeclarativeBase): ...


class Room(Base):
    __tablename__ = "rooms"
    number: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    price: orm.Mapped[Decimal] = orm.mapped_column(sa.Numeric(6, 2))
    features: orm.Mapped[dict] = orm.mapped_column(MutableDict.as_mutable(sa.JSON))
    beds: orm.Mapped[list] = orm.mapped_column(MutableList.as_mutable(sa.JSON))


def new_room() -> Room:
    return Room(number=7, price=Decimal("99.50"), features={"view": "sea"}, beds=["double"])


@contextmanager
def hotel():
    engine = sa.create_engine("sqlite://", hide_parameters=True)
    Base.metadata.create_all(engine)
    try:
        with orm.Session(engine) as session:
            session.add(new_room())
            session.commit()
            yield session
    finally:
        engine.dispose()


def core_row():
    rooms = sa.Table("rooms", sa.MetaData(), sa.Column("number"), sa.Column("price", sa.Numeric(6, 2)))
    with hotel() as session:
        return session.execute(rooms.select()).one()


ROOM = new_room()


def row_id() -> UUID:
    return pgproto.UUID(str(ID))


def header(name: str) -> str:
    return email.message_from_string("From: Kari <kari@example.com>\n\n", policy=email.policy.default)[name]


def response(status: int) -> httpx.Response:
    transport = httpx.MockTransport(lambda _: httpx.Response(status, text=SECRET, headers={"ETag": "7"}))
    with httpx.Client(transport=transport, headers={"Authorization": f"Bearer {SECRET}"}) as client:
        return client.get("https://crm.example/guests/7")


result("asyncpg's id", row_id, lambda v: isinstance(v, UUID), lambda v: v.hex, lambda v: {ID: 1}[v])
result("in a model", lambda: Guest(id=row_id()), lambda v: v.model_dump_json(), lambda v: v.model_fields_set)
result("in a dataclass", lambda: Seat(row_id()), lambda v: type(v), lambda v: v.id.int)
result("in a named tuple", lambda: [Pair(row_id(), 2)], lambda v: type(v[0]), lambda v: v[0].count)
result("as a key", lambda: defaultdict(list, {row_id(): [1]}), lambda v: v[ID], lambda v: v.default_factory)
result("counted", lambda: Counter([row_id()] * 2), lambda v: type(v), lambda v: v[ID])
result(
    "in a set and a deque",
    lambda: ({row_id()}, deque([row_id()], 3)),
    lambda v: ID in v[0],
    lambda v: v[1].maxlen,
)
result("a row as a dict", lambda: core_row()._asdict(), lambda v: v["price"], lambda v: [*v])
result("a mapping as a dict", lambda: [dict(core_row()._mapping)], lambda v: v[0]["number"])
result("a mutable dict", lambda: ROOM.features, lambda v: v.get("view"), lambda v: json.dumps(v))
result("a mutable list", lambda: ROOM.beds, lambda v: "double" in v)
result(
    "a mail's header", lambda: Guest(id=ID, extra={"from": header("From")}), lambda v: v.extra["from"].upper()
)
result("a status of gRPC", lambda: {"code": grpc.StatusCode.NOT_FOUND}, lambda v: v["code"].name)
result(
    "a status of httpx", lambda: httpx.codes(response(404).status_code), lambda v: v.name, lambda v: v == 404
)
result("headers as a dict", lambda: dict(response(200).headers), lambda v: v["etag"])
result("a form", lambda: werkzeug.datastructures.ImmutableMultiDict({"a": "1"}), lambda v: v.getlist("a"))


class Rejection(str):
    __slots__ = ()

    def __new__(cls, text: str, code: int):
        return super().__new__(cls, text)


REFUSED_RESULTS |= {
    "a row": core_row,
    "an ORM's object": new_room,
    "httpx's headers": lambda: response(200).headers,
    "aiohttp's headers": lambda: multidict.CIMultiDictProxy(multidict.CIMultiDict(ETag="7")),
    "cookies": lambda: http.cookies.SimpleCookie("cart=7; Path=/a"),
    "Flask's repeated values": lambda: werkzeug.datastructures.ImmutableMultiDict([("a", "1"), ("a", "2")]),
    "Django's repeated values": lambda: MultiValueDict({"a": ["1", "2"]}),
    "a subclass of the application": lambda: Rejection("no", 7),
}

# --- errors -------------------------------------------------------------------------------------------------

OBJECT, CONTENT, CREDENTIAL = "an object", "named like a content", "may be a credential"


@contextmanager
def closed_port():
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{unused.getsockname()[1]}"


@error(halts={lambda v: v.response.status_code: OBJECT})
def httpx_status():
    response(503).raise_for_status()


@error(lambda v: type(v.__cause__).__name__)
def httpx_without_connection():
    with closed_port() as address:
        httpx.get(f"http://{address}", headers={"X-Key": SECRET}, trust_env=False)


@error(
    lambda v: type(v.args[0]).__name__,
    lambda v: type(v.args[0].reason).__name__,
    halts={lambda v: v.request: OBJECT},
)
def requests_without_connection():
    with closed_port() as address, requests.Session() as session:
        session.trust_env = False
        session.get(f"http://{address}/", auth=("kari", SECRET))


@error(lambda v: isinstance(v.reason, ConnectionRefusedError), lambda v: v.reason.errno)
def urllib_without_connection():
    with closed_port() as address:
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{address}")


@error(lambda v: v.code, lambda v: v.reason, halts={lambda v: v.read(): "`read`"})
def urllib_status():
    with urllib.error.HTTPError("https://crm.example/", 404, "Not Found", {"X-Key": SECRET}, None) as raised:
        raise raised


@error(lambda v: v.os_error.errno, lambda v: v.errno)
def aiohttp_without_connection():
    async def get(address: str) -> None:
        async with aiohttp.ClientSession() as session:
            await session.get(f"http://{address}", headers={"X-Key": SECRET})

    with closed_port() as address:
        asyncio.run(get(address))


@error(lambda v: v.status, lambda v: v.message, halts={lambda v: v.request_info: OBJECT})
def aiohttp_status():
    url, headers = yarl.URL("https://crm.example/"), multidict.CIMultiDict(key=SECRET)
    raise aiohttp.ClientResponseError(aiohttp.RequestInfo(url, "GET", headers, url), (), status=503)


@error(lambda v: v.code(), lambda v: v.details())
def grpc_status():
    metadata = grpc.aio.Metadata()
    raise grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, metadata, metadata, "no connection")


@error(lambda v: type(v.orig), lambda v: v.orig.sqlite_errorname, halts={lambda v: v.params: OBJECT})
def sqlalchemy_constraint():
    with hotel() as session:
        session.execute(sa.insert(Room).values(number=7, price=1, features={"code": SECRET}, beds=[]))


@error(lambda v: v.sqlstate, lambda v: v.constraint_name, halts={lambda v: v.query: CONTENT})
def asyncpg_constraint():
    fields = {"C": "23505", "M": "duplicate key", "n": "rooms_pkey"}
    raise asyncpg.PostgresError.new(fields, query=f"SELECT '{SECRET}'")


@error(lambda v: v.args)
def pymysql_deadlock():
    pymysql.err.raise_mysql_exception(b"\xff\xbd\x04#40001Deadlock found")


@error(lambda v: v.smtp_code, lambda v: v.smtp_error)
def smtp_login():
    raise smtplib.SMTPAuthenticationError(535, b"try again")


@error(lambda v: v.returncode, lambda v: v.cmd, halts={lambda v: v.stdout: CONTENT})
def command():
    subprocess.run(["sh", "-c", "cat; false"], input=SECRET, capture_output=True, text=True, check=True)


@error(lambda v: v.start, lambda v: v.reason, halts={lambda v: v.object: CONTENT, lambda v: v.args: CONTENT})
def encoding():
    f"\N{EURO SIGN}{SECRET}".encode("latin-1")


@error(lambda v: v.name, halts={lambda v: v.obj: CONTENT})
def missing_attribute():
    SECRET.decode()


@error(lambda v: v.pos, halts={lambda v: v.doc: CONTENT})
def parsing():
    json.loads(f"key {SECRET}")


@error(lambda v: v.lineno, halts={lambda v: v.text: CONTENT})
def syntax():
    compile(f"key = {SECRET} +", "settings", "exec")


@error(lambda v: v.lineno, halts={lambda v: v.source: CONTENT})
def template():
    jinja2.Template("{% unknown " + SECRET)


@error(halts={lambda v: v.errors(): "cannot be stored"})
def validation():
    Guest(id="7", name=SECRET)


class SdkError(Exception):
    def __init__(self, **attributes):
        super().__init__("declined")
        vars(self).update(attributes)


KEPT = {"status_code": 402, "max_tokens": 4_096, "session_id": "cs_1", "authorization_id": ID}
KEPT |= {"detail": "the card has expired", "token_expires": date(2027, 5, 1), "pin_attempts": 2}
LOST = {"pin": int(SECRET), "cardCvv": SECRET, "api_key": int(SECRET), "session": UUID(SECRET.zfill(32))}
LOST |= {"_password": SECRET, "hint": f"use Bearer {SECRET}", "secret_id": SECRET, "token_value": int(SECRET)}
LOST |= {"key_material": LOST["session"]}


@error(
    *map(attrgetter, KEPT),
    halts={attrgetter(name): CREDENTIAL for name in LOST}
    | {lambda v: v.link: "a URL", lambda v: v.raw_body: CONTENT, lambda v: v.report: "too large"},
)
def sdk():
    raise SdkError(**KEPT, **LOST, link=f"https://pay.example/?t={SECRET}", raw_body=SECRET, report="x" * 501)


class Masked(str):
    __slots__ = ()

    def __repr__(self) -> str:
        return "declined"


@error(halts={lambda v: v.password: CREDENTIAL})
def masked_password():
    raise SdkError(password=Masked(SECRET))


@error(lambda v: type(v) is PermissionError, lambda v: v.args[0] == str(v))
def link_as_the_message():
    raise PermissionError("https://login.example/consent?app=travel")


@error(lambda v: v.me.me.count)
def cycle():
    raised = SdkError(count=1)
    raised.me = raised
    raise raised


class Taken(Refused): ...


@error(
    lambda v: type(v.__cause__) in {sqlite3.OperationalError},
    halts={lambda v: str(v.__cause__): "only its class"},
)
def refusal_from_an_error():
    try:
        with closing(sqlite3.connect(":memory:")) as connection:
            connection.execute(f"DROP TABLE t{SECRET}")
    except sqlite3.Error as cause:
        raise Refused("no such table") from cause


@error(lambda v: isinstance(v.first, ExceptionGroup), halts={lambda v: v.reply: "cannot be stored"})
def refusal_with_an_error():
    refusal = Taken("the seat is taken")
    refusal.reply, refusal.first = object(), ExceptionGroup(SECRET, [KeyError(SECRET)])
    raise refusal from refusal.first
