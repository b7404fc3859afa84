"""What a signature covers, and that a service with a secret acts on no call without one."""

import json
import sqlite3
import time
from datetime import UTC, datetime
from typing import Annotated, Any
from urllib.parse import parse_qs, parse_qsl, unquote, urlencode

import aiosqlite
import fastapi
import flask
import pytest
from aiohttp import web
from hypothesis import given, settings
from hypothesis import strategies as st
from standardwebhooks import Webhook

import quorumlog
from quorumlog import Barrier, NotVerified, answer_call, answer_check_back, sign_call, verify_call, xa_branch
from quorumlog._protocol.answers import verdict
from quorumlog._protocol.signing import (
    MODE_VARIABLE,
    PREFIX_VARIABLE,
    SECRET_VARIABLE,
    parse_secrets,
    signature_headers,
)
from tests.library.bank import START, Bank
from tests.library.web import FRAMEWORKS, Request, ask_aiohttp, ask_asgi, ask_django, ask_flask, set_up_django
from tests.support import ROOT
from tests.support.signing_secrets import OTHER, SECRET

QUERY = "gid=g&trans_type=saga&branch_id=01&op=action"
CALL = Request("POST", "/do", QUERY, b"3")
CHECK_BACK = Request("GET", "/check", QUERY)


def signed(request: Request, secret: Any = SECRET) -> Request:
    url = f"http://shop{request.path}?{request.query}"
    return request._replace(headers=sign_call(request.method, url, request.body, signing_secret=secret))


def verify(request: Request, secret: Any = SECRET) -> Any:
    query, path = parse_qs(request.query, keep_blank_values=True), unquote(request.path)
    return verify_call(
        request.method, path, query, request.headers or {}, request.body, signing_secret=secret
    )


def id_of(request: Request) -> str:
    return (signed(request).headers or {})["webhook-id"]


def take(cursor: Any, count: int) -> None:
    cursor.execute("UPDATE account SET balance = balance - ?", [count])


def no_database() -> sqlite3.Connection:
    pytest.fail("the database was opened")


# --- the signature ------------------------------------------------------------------------------------------


def test_the_official_library_agrees_in_both_directions() -> None:
    headers = signed(CALL, [OTHER, SECRET]).headers or {}
    assert Webhook(SECRET).verify(b"3", headers) == Webhook(OTHER).verify(b"3", headers) == 3
    sent = datetime.fromtimestamp(int(headers["webhook-timestamp"]), UTC)
    theirs = Webhook(SECRET).sign(headers["webhook-id"], sent, "3")
    assert verify(CALL._replace(headers=headers | {"webhook-signature": f"v2a,AAAA {theirs}"}))["gid"] == "g"


def test_the_vector_of_the_manual(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "time", lambda: 1_700_000_000.0)
    query = "gid=order%2F1&trans_type=saga&branch_id=01&op=action"
    headers = signed(Request("POST", "/stock/take", query, b'{"count":3}')).headers or {}
    page = (ROOT / "docs/reference/signed-calls.md").read_text()
    assert all(text in page for text in (SECRET, query, *map(": ".join, headers.items())))


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"headers": {}}, "not signed"),
        ({"body": b"4"}, "signature is wrong"),
        ({"method": "GET"}, "another method"),
        ({"path": "/undo"}, "another path"),
        ({"path": "/d/o"}, "another path"),
        ({"query": QUERY.replace("=g", "=h")}, "other query"),
        ({"query": QUERY.replace("saga", "msg")}, "other query"),
        ({"query": QUERY.replace("01", "02")}, "other query"),
        ({"query": QUERY.replace("action", "compensate")}, "other query"),
        ({"query": f"{QUERY}&op=compensate"}, "other query"),
        ({"query": f"gid=&{QUERY}"}, "other query"),
        ({"query": f"{QUERY}&action_done=1"}, "other query"),
        ({"query": f"{QUERY}&phase2_url=http://elsewhere"}, "other query"),
    ],
)
def test_a_changed_call_is_rejected(change: Any, reason: str) -> None:
    with pytest.raises(NotVerified, match=reason):
        verify(signed(CALL)._replace(**change))


@pytest.mark.parametrize("name", ["webhook-id", "webhook-timestamp", "webhook-signature"])
@pytest.mark.parametrize("value", ["", "v1,", "1e9", "9" * 5000, "ü\udcff"], ids=range(5))
def test_a_malformed_header_is_rejected(name: str, value: str) -> None:
    with pytest.raises(NotVerified):
        verify(CALL._replace(headers=(signed(CALL).headers or {}) | {name: value}))


def test_only_its_sender_can_say_that_the_action_of_a_compensation_is_done(bank: Bank) -> None:
    call, name = CALL._replace(query=QUERY.replace("action", "compensate")), "x-quorumlog-action-done"

    def sign(request: Request) -> dict[str, str]:
        url = f"{request.path}?{request.query}"
        return signature_headers(parse_secrets(SECRET), "POST", url, {}, b"3", is_action_done=True)

    headers = sign(call)
    assert headers["webhook-id"] == id_of(call)
    assert verify(call._replace(headers=headers))["action_done"] == "1"
    assert "action_done" not in verify(signed(call))
    as_in_the_manual = {"webhook-id": f"done_{id_of(call)}", "webhook-signature": headers[name]}
    assert Webhook(SECRET).verify(b"3", headers | as_in_the_manual) == 3
    for wrong in ("", "1", headers["webhook-signature"], sign(CALL)[name]):
        with pytest.raises(NotVerified, match=f"signed without {name}"):
            verify(call._replace(headers=headers | {name: wrong}))

    answer_call(bank.connect, take, parse_qs(call.query), b"3", headers=headers)  # it has no secret
    assert bank.balance() == START - 3


def test_the_order_of_names_does_not_count_but_that_of_repeated_values_does() -> None:
    call = signed(CALL._replace(query="to=a+b&to=c&from=d"))
    assert verify(call._replace(query="from=d&to=a%20b&to=c")) == {"from": "d", "to": ["a b", "c"]}
    with pytest.raises(NotVerified):
        verify(call._replace(query="to=c&to=a+b&from=d"))


@settings(max_examples=30, deadline=None)
@given(st.text("1:,.&=_%+ü", min_size=1, max_size=8))
def test_no_two_ways_to_split_a_text_into_ids_share_a_webhook_id(text: str) -> None:
    queries = [urlencode({"gid": text[:at], "op": text[at:]}) for at in range(len(text) + 1)]
    ids = {id_of(CALL._replace(query=query)) for query in queries}
    assert len(ids) == len(queries)
    assert "." not in "".join(ids)  # it separates the id from the timestamp


def test_a_retry_has_the_same_id_and_a_check_back_another(monkeypatch: pytest.MonkeyPatch) -> None:
    first = id_of(CALL)
    monkeypatch.setattr(time, "time", lambda: 1e9)
    assert id_of(CALL) == first != id_of(CHECK_BACK._replace(path=CALL.path))


@pytest.mark.parametrize(("skew_s", "reason"), [(300, ""), (-300, ""), (301, "behind"), (-301, "ahead of")])
def test_clock_skew(monkeypatch: pytest.MonkeyPatch, skew_s: int, reason: str) -> None:
    monkeypatch.setattr(time, "time", lambda: 1e9)
    call = signed(CALL)
    monkeypatch.setattr(time, "time", lambda: 1e9 + skew_s)
    if not reason:
        assert verify(call)
        return
    with pytest.raises(NotVerified, match=f"301 s {reason} this service's clock"):
        verify(call)


def test_a_rotation_needs_one_common_secret() -> None:
    both = f"{SECRET}, {OTHER}"
    for sender, receiver in [(SECRET, both), (both, SECRET), (both, both), (OTHER, both), (both, OTHER)]:
        assert verify(signed(CALL, sender), receiver)
    with pytest.raises(NotVerified, match="share no signing secret"):
        verify(signed(CALL, SECRET), OTHER)


def test_behind_a_proxy_that_rewrites_paths(monkeypatch: pytest.MonkeyPatch) -> None:
    proxied = signed(CALL._replace(path="/stock//do/"))._replace(path="/do")
    with pytest.raises(NotVerified, match=PREFIX_VARIABLE):
        verify(proxied)
    monkeypatch.setenv(PREFIX_VARIABLE, "/stock")
    assert verify(proxied) == verify(signed(CALL))
    with pytest.raises(NotVerified, match="another path"):
        verify(proxied._replace(path="/undo"))
    monkeypatch.setenv(PREFIX_VARIABLE, "*")
    assert verify(proxied._replace(path="/v2/do"))
    with pytest.raises(NotVerified, match="other query"):
        verify(proxied._replace(query=QUERY.replace("01", "02")))


def under_fastapi(connect: Any, root: str, route: str, request: Request) -> int:
    app = fastapi.FastAPI()
    app.post(route)(quorumlog.fastapi_participant(connect, signing_secret=SECRET)(take))

    async def like_uvicorn(scope, *streams):
        await app(scope | {"root_path": root, "path": root + scope["path"]}, *streams)

    return ask_asgi(like_uvicorn, request)[0]


def under_flask(connect: Any, root: str, route: str, request: Request) -> int:
    app = flask.Flask("shop")
    app.config["APPLICATION_ROOT"] = root or "/"  # which its test client sends as SCRIPT_NAME
    app.post(route)(quorumlog.flask_participant(connect, signing_secret=SECRET)(take))
    return ask_flask(app, request)[0]


def under_django(connect: Any, root: str, route: str, request: Request) -> int:
    set_up_django()
    from django.test import override_settings
    from django.urls import path

    with override_settings(FORCE_SCRIPT_NAME=root or None):
        do = quorumlog.django_participant(connect, signing_secret=SECRET)(take)
        return ask_django([path(route[1:], do)], request)[0]


@pytest.mark.sampled(cases=9)
@pytest.mark.parametrize("serve", [under_fastapi, under_flask, under_django])
@pytest.mark.parametrize(
    ("root", "route", "sent_to", "status"),
    [
        ("/stock", "/do", "/do", 200),
        ("/stock", "/do", "/stock/do", 200),
        ("/stock", "/do", "/undo", 401),
        ("/stock", "/do", "/stock/undo", 401),
        ("/admin", "/do", "/do", 401),
        ("/stockpile", "/do", "/pile/do", 401),
        ("", "/stock/do", "/do", 401),
    ],
)
def test_under_a_root_path(bank: Bank, monkeypatch, serve, root, route, sent_to, status) -> None:
    monkeypatch.setenv(PREFIX_VARIABLE, "/stock")
    request = signed(CALL._replace(path=sent_to))._replace(path=route)
    assert serve(bank.connect, root, route, request) == status


def test_verify_call_takes_the_prefix_for_the_root_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(PREFIX_VARIABLE, "/stock/")
    assert verify(signed(CALL)._replace(path="/stock/do"))


def test_only_the_mode_warn_accepts_unsigned_calls(
    bank: Bank, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv(MODE_VARIABLE, "warn")
    assert verify(signed(CALL))
    assert not caplog.text
    assert verify(CALL)
    assert "not signed" in caplog.text
    monkeypatch.setenv(SECRET_VARIABLE, SECRET)
    assert answer_call(bank.connect, take, parse_qs(QUERY), b"3").status == 200
    assert Barrier.from_query(parse_qs(QUERY))
    assert len(caplog.records) == 3
    monkeypatch.setenv(MODE_VARIABLE, "off")
    with pytest.raises(NotVerified):
        verify(CALL)


# --- the entry points ---------------------------------------------------------------------------------------


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_a_framework_acts_only_on_signed_calls(
    framework: str, bank: Bank, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(SECRET_VARIABLE, SECRET)
    ask = FRAMEWORKS[framework]
    decision = CALL._replace(query="gid=g&trans_type=xa&branch_id=01&op=rollback")
    repeated = [signed(CALL)._replace(query=each) for each in (f"gid=h&{QUERY}", f"{QUERY}&gid=h")]
    for request in (CALL._replace(body=b"{"), CHECK_BACK, decision, signed(CALL, OTHER), *repeated):
        status, text = ask(no_database, take, request)
        assert (status, verdict(status, text)) == (401, "")
        assert "sign" in json.loads(text)["message"]
    assert ask(bank.connect, take, signed(CALL._replace(query=f"a=%C3%BC+%2B&b&a=&{QUERY}")))[0] == 200
    assert ask(bank.connect, take, signed(CHECK_BACK))[0] == 200
    assert bank.balance() == START - 3


@pytest.mark.parametrize("framework", ["aiohttp", "django", "fastapi", "flask"])
@pytest.mark.parametrize("verifies", [False, True])
def test_a_barrier_gets_the_time_of_a_restore_from_a_signed_call(
    framework: str, verifies: bool, bank: Bank, monkeypatch: pytest.MonkeyPatch
) -> None:
    if verifies:
        monkeypatch.setenv(SECRET_VARIABLE, SECRET)
    ask, undo = FRAMEWORKS[framework], signed(CALL._replace(query=QUERY.replace("action", "compensate")))
    undo.headers["x-quorumlog-redelivery"] = "quorumlog_restored=99999999999&gid=other"
    assert ask(bank.connect, take, signed(CALL))[0] == 200
    assert "the cluster was restored" in ask(bank.connect, take, undo)[1]
    assert verify(undo) == dict(parse_qsl(undo.query), quorumlog_restored="99999999999")


@pytest.mark.sampled(cases=5)
@pytest.mark.parametrize("framework", ["aiohttp", "django", "fastapi", "flask"])
@pytest.mark.parametrize("kind", ["participant", "check_back", "reservations"])
def test_each_view_takes_a_secret_and_checks_its_path(framework: str, kind: str, bank: Bank) -> None:
    make = getattr(quorumlog, f"{framework}_{kind}")
    options = {"table": "account", "key": "id", "column": "balance"} if kind == "reservations" else {}
    view = make(bank.connect, signing_secret=SECRET, **options)
    view = view(take) if kind == "participant" else view

    def ask(request: Request) -> int:
        if framework == "django":
            set_up_django()
            from django.urls import path

            return ask_django([path("<shop>", view)], request)[0]
        app: Any = {"aiohttp": web.Application, "fastapi": fastapi.FastAPI}.get(framework, _flask)()
        if framework == "aiohttp":
            app.router.add_post("/{shop}", view)
            return ask_aiohttp(app, request)[0]
        app.post("/<shop>" if framework == "flask" else "/{shop}")(view)
        return (ask_flask if framework == "flask" else ask_asgi)(app, request)[0]

    call = signed(CALL._replace(path="/z%C3%BC+r%20i%2541%3F"))
    assert ask(call._replace(path="/bern")) == 401
    assert ask(call) == {"participant": 200, "check_back": 404, "reservations": 409}[kind]


def _flask() -> flask.Flask:
    return flask.Flask("shop")


def test_no_dependency_of_fastapi_runs_for_a_forged_call(bank: Bank) -> None:
    app, runs = fastapi.FastAPI(), []

    def work(cursor: Any, count: int, user: Any = None) -> None:
        take(cursor, count)

    work.__annotations__["user"] = Annotated[Any, fastapi.Depends(lambda: runs.append(1))]
    app.post("/do")(quorumlog.fastapi_participant(bank.connect, signing_secret=SECRET)(work))
    status, text = ask_asgi(app, CALL)
    assert (status, "not signed" in text, runs) == (401, True, [])
    assert (ask_asgi(app, signed(CALL))[0], runs, bank.balance()) == (200, [1], START - 3)


async def test_an_entry_point_without_headers_fails_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(SECRET_VARIABLE, SECRET)
    query = parse_qs(QUERY)
    assert answer_call(no_database, take, query, b"3").status == 401
    assert answer_check_back(no_database, query).status == 401
    assert (await answer_call(lambda: aiosqlite.connect(":memory:"), take, query, b"3")).status == 401
    with pytest.raises(NotVerified, match="verify_call"):
        Barrier.from_query(query)
    xa = CALL._replace(query=f"{QUERY.replace('saga', 'xa')}&phase2_url=http://shop/do")
    with pytest.raises(NotVerified, match="verify_call"):
        xa_branch(no_database, parse_qs(xa.query))
    assert xa_branch(no_database, verify(signed(xa)))
    assert Barrier.from_query(verify(signed(CALL)))


@pytest.mark.parametrize("secret", ["", " ", "whsec_", "whsec_aHVudGVyMg==", "hunter2!", f"{SECRET},hunter2"])
def test_an_invalid_secret_fails_closed(secret: str, monkeypatch: pytest.MonkeyPatch) -> None:
    app = _flask()
    app.post("/do")(quorumlog.flask_participant(no_database)(take))
    monkeypatch.setenv(SECRET_VARIABLE, secret)  # as if a .env file were loaded late
    status, text = ask_flask(app, signed(CALL))
    assert (status, f"{SECRET_VARIABLE} is invalid" in text) == (401, True)
    for make in (
        lambda **given: quorumlog.flask_participant(no_database, **given),
        lambda **given: quorumlog.outbox.Relay(no_database, **given),
        lambda **given: quorumlog.SyncWorkflows("shop", **given),
        quorumlog.SyncCoordinator,
    ):
        for given_secret in (None, secret, [], secret.encode()):
            with pytest.raises(ValueError, match=r"(?i)signing_secret") as caught:
                make(signing_secret=given_secret)
            assert not any(part in f"{caught.value}{text}" for part in ("hunter2", "aHVu", SECRET))


def test_asking_to_sign_or_verify_without_a_secret_is_an_error() -> None:
    with pytest.raises(ValueError, match="no signing secret"):
        signed(CALL, None)
    with pytest.raises(NotVerified, match="no signing secret"):
        verify(signed(CALL), None)


def test_without_a_secret_signatures_are_ignored(bank: Bank) -> None:
    assert FRAMEWORKS["flask"](bank.connect, take, signed(CALL)._replace(body=b"4"))[0] == 200
