"""A service under gevent's monkey-patching, which uses every blocking part of the library.

    python -m tests.library.outbox.under_gevent DIRECTORY_OF_POSTGRES PORT

The coordinator is at QUORUMLOG_COORDINATOR. A relay and a worker run all the time, and must disturb nothing.
"""

from gevent import monkey

monkey.patch_all()

# ruff: noqa: E402 - gevent patches first
import sys
from typing import Any

import django
import gevent
import greenlet
import sqlalchemy
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection, transaction
from django.urls import path
from flask import Flask, request
from gevent.pywsgi import WSGIServer

import quorumlog
from quorumlog import outbox

HOST, PORT = sys.argv[1], int(sys.argv[2])
URL = f"http://127.0.0.1:{PORT}"
DATABASE = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "test", "HOST": HOST}
settings.configure(
    DATABASES={"default": DATABASE}, ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], SECRET_KEY=URL
)
django.setup()
engine = sqlalchemy.create_engine(f"postgresql+psycopg://test@/postgres?host={HOST}")
flask, flows = Flask(__name__), quorumlog.SyncWorkflows("gevent")


def note(cursor: Any, what: str) -> None:
    cursor.execute("INSERT INTO gevent_effects VALUES (%s)", [what])


def note_with_sqlalchemy(session: Any, what: str) -> None:
    session.execute(sqlalchemy.text("INSERT INTO gevent_effects VALUES (:what)"), {"what": what})


urlpatterns = [path("django", quorumlog.django_participant(connection)(note))]
flask.post("/flask")(quorumlog.flask_participant(engine)(note_with_sqlalchemy))


@flask.post("/branch")
def branch() -> str:
    with quorumlog.xa_branch(engine, request.args) as session:
        note_with_sqlalchemy(session, "xa_branch")
    return ""


def effects() -> list[str]:
    with connection.cursor() as cursor:
        cursor.execute("SELECT what FROM gevent_effects")
        return [what for (what,) in cursor.fetchall()]


@flows.workflow
def order(run: quorumlog.SyncRun, name: str) -> bool:
    run.transaction(connection, note, name)
    run.post(f"{URL}/flask", f"{name}-post")
    return name in run.step(effects)


def main() -> None:
    site = get_wsgi_application()
    WSGIServer(
        ("127.0.0.1", PORT),
        lambda env, start: (site if "django" in env["PATH_INFO"] else flask)(env, start),
        log=None,
    ).start()
    with connection.cursor() as cursor:
        cursor.execute("DROP TABLE IF EXISTS quorumlog_outbox, gevent_effects")
        cursor.execute("CREATE TABLE gevent_effects (what TEXT)")
    quorumlog.create_table(connection)
    outbox.create_table(connection)
    with outbox.Relay(connection, poll_s=0.01), outbox.Relay(engine, poll_s=0.01):
        effects()
    assert greenlet.gettrace() is None
    with outbox.Relay(connection, poll_s=0.01), flows, quorumlog.SyncCoordinator() as coordinator:
        with transaction.atomic():
            outbox.add(connection, f"{URL}/django", "relay")
        quorumlog.run_sync(quorumlog.Saga().step(f"{URL}/flask", payload="run_sync"))
        coordinator.run(quorumlog.Saga().step(f"{URL}/django", payload="saga"))
        with coordinator.xa() as branches:
            branches.call(f"{URL}/branch", decision_url=f"{URL}/flask")
        orders = [gevent.spawn(order.run, name, name) for name in ("first", "second")]
        assert [each.get() for each in orders] == [True, True]
        while not {"relay", "xa_branch"} <= set(effects()):
            gevent.sleep(0.01)  # the polling interval
    print(*sorted(effects()))


if __name__ == "__main__":
    main()
