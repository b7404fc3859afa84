"""A service with a ledger, for the applications that use transactions."""

import os
import sqlite3
import threading
import time
from contextlib import closing, contextmanager

from flask import Flask, request
from werkzeug.serving import make_server

import quorumlog

URL = f"http://127.0.0.1:{os.environ['PORT']}"
app = Flask(__name__)


def connect():
    return sqlite3.connect("shop.db", timeout=60)


def book(cursor, entry):
    cursor.execute("INSERT INTO ledger VALUES (?)", [entry])


def ledger():
    with closing(connect()) as connection:
        return [entry for (entry,) in connection.execute("SELECT entry FROM ledger ORDER BY rowid")]


@app.post("/<what>")
@quorumlog.flask_participant(connect)
def work(cursor, payload: dict, what: str):
    if what == "pay" and payload["amount"] > 100:
        raise quorumlog.Refused("over the limit")
    book(cursor, f"{request.args['op']} {what} {payload['amount']}")
    return {"booked": payload["amount"]}


app.get("/check")(quorumlog.flask_check_back(connect))


def create_tables():
    quorumlog.create_table(connect)
    with closing(connect()) as connection:
        connection.execute("CREATE TABLE ledger (entry TEXT)")


def serve():
    create_tables()
    server = make_server("127.0.0.1", int(os.environ["PORT"]), app, threaded=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()


@contextmanager
def reporting(attempt):
    """Print how the block has ended, as the manual's table of errors tells the cases apart."""
    try:
        yield
    except quorumlog.AlreadyCommitted:
        print(f"{attempt}: already committed")
    except quorumlog.Rejected:
        print(f"{attempt}: rejected")
    except quorumlog.RolledBack as error:
        print(f"{attempt}: rolled back: {error.reason.replace(URL, '')}")
    else:
        print(f"{attempt}: done")


def until(condition):
    while not condition():
        time.sleep(0.05)


def final_status(gid):
    with quorumlog.SyncCoordinator() as coordinator:
        until(lambda: coordinator.find(gid).status in ("succeed", "failed"))
        return coordinator.find(gid).status
