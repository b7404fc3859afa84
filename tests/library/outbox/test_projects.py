"""The commands `outbox ...` as processes, in projects with Django, Flask and asynchronous engines."""

import os
import subprocess
import sys
from contextlib import contextmanager

import pytest

from quorumlog import create_table
from tests.library.outbox.kafka_broker import broker, mock
from tests.support import ROOT
from tests.support.outbox_producer import Producer, until
from tests.support.servers import Postgres

__all__ = ["broker", "mock"]

FILES = {
    "site_settings.py": """
INSTALLED_APPS = ["billing"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "producer.db"}}
LOGGING = {"version": 1}  # which disables the existing loggers
""",
    "billing/__init__.py": "",
    "billing/models.py": """
from django.db import connection, models

class Paid(models.Model):
    euros = models.IntegerField(primary_key=True)
    class Meta:
        db_table = "paid"

def pay(cursor, euros):
    Paid.objects.create(euros=euros)
""",
    "extensions.py": """
from flask_sqlalchemy import SQLAlchemy
db = SQLAlchemy()

class Paid(db.Model):
    euros = db.Column(db.Integer, primary_key=True)

def pay(session, euros):
    db.session.add(Paid(euros=euros))
""",
    "factory.py": """
import os, flask
from extensions import db

def create_app():
    app = flask.Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = "sqlite:///" + os.path.abspath("producer.db")
    db.init_app(app)
    return app
""",
    "shop.py": "from extensions import db, pay\nfrom factory import create_app\napp = create_app()\n",
    "engines.py": """
import os, sqlalchemy
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
engine = create_async_engine(os.environ["URL"])
Session = async_sessionmaker(engine)

async def pay(session, euros):
    await session.execute(sqlalchemy.text(f"INSERT INTO paid VALUES ({euros})"))
""",
    "broken.py": "import os\nURL = os.environ['NO_SUCH_VARIABLE']\n",
    "plain.py": """
import os, sqlite3
def connect(): return sqlite3.connect("producer.db")
def empty(): return sqlite3.connect("empty.db")
def nothing(): return 7
def buggy(): return sqlite3.conect("producer.db")
async def pay(cursor, euros): pass

def late():
    if not os.path.exists("is_up"):
        raise ConnectionRefusedError("down")
    return sqlite3.connect(open("is_up").read())
""",
}
DJANGO = {"DJANGO_SETTINGS_MODULE": "site_settings"}
PROJECTS = {
    "django": ("billing.models:connection", DJANGO),
    "flask-factory": ("extensions:db.session", {"FLASK_APP": "factory:create_app"}),
    "flask-module": ("shop:db.engine", {"FLASK_APP": "shop"}),
    "aiosqlite": ("engines:Session", {"URL": "sqlite+aiosqlite:///producer.db"}),
    "asyncpg": ("engines:engine", {}),
}


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "billing").mkdir()
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    monkeypatch.chdir(tmp_path)


@contextmanager
def started(variables, *words):
    command = [sys.executable, "-m", "quorumlog", "outbox", *words]
    environment = os.environ | {"PYTHONPATH": str(ROOT)} | variables
    with open("log", "w") as log:
        process = subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=log, text=True)
    with process:
        try:
            yield process
        finally:
            process.kill()


def log():
    with open("log") as file:
        return file.read()


def run(variables, *words):
    with started(variables, *words) as process:
        printed, _ = process.communicate(timeout=60)
    return process.returncode, printed + log()


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("name", ["django", "flask-factory"])
def test_the_framework_is_prepared(producer, name):
    source, variables = PROJECTS[name]
    assert run(variables, "list", source) == (0, "0 messages wait\n")


@pytest.mark.slow
@pytest.mark.parametrize("name", PROJECTS)
async def test_every_command(producer, name, broker, servers):
    source, variables = PROJECTS[name]
    if name == "asyncpg":
        server = servers(Postgres)
        server.execute("DROP TABLE IF EXISTS quorumlog_outbox, dtm_barrier, paid")
        producer, variables = Producer(server.connect), {"URL": server.url.replace(":", "+asyncpg:", 1)}
    create_table(producer.connect)
    producer.execute("CREATE TABLE paid (euros INTEGER)")
    variables = variables | {"QUORUMLOG_KAFKA": broker}
    producer.add("kafka://orders", [6])
    stuck = producer.add("rabbitmq://nowhere", [71, 72])

    with started(variables, "relay", source) as relay:
        await until(lambda: producer.status().waiting == 2 and "will be retried" in log())
        relay.terminate()
        assert relay.wait() == 0
    handler = source.partition(":")[0] + ":pay"
    source = source.replace("db.engine", "db.session")  # which that function uses
    with started(variables, "consume", source, "kafka://orders", handler, "--name", "n") as consumer:
        await until(lambda: producer.select("SELECT * FROM paid") == [(6,)])
        consumer.terminate()
        assert (consumer.wait(), "Traceback" in log()) == (0, False)
    assert run(variables, "show", source, "--payload")[1].count("\n  7") == 2
    assert run(variables, "retry", source, *stuck) == run(variables, "drop", source, *stuck) == (0, "")
    assert run(variables, "list", source) == (0, "0 messages wait\n")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "variables", "cause"),
    [
        ("relay billing.models:connection", {}, "DJANGO_SETTINGS_MODULE"),
        ("relay django.db:connection", {}, "DJANGO_SETTINGS_MODULE"),
        ("relay django.db:connection", {"DJANGO_SETTINGS_MODULE": "typo"}, "No module named 'typo'"),
        ("relay shop:db.session", {}, "Set FLASK_APP"),
        ("list shop:db.engine", {}, "Set FLASK_APP"),
        ("relay shop:db.session", {"FLASK_APP": "typo"}, "No module named 'typo'"),
        ("relay broken:connect", {}, "KeyError: 'NO_SUCH_VARIABLE' (broken.py:2)"),
        ("relay plain:buggy", {}, "no attribute 'conect' (plain.py:6)"),
        ("relay plain:nothing", {}, "is not a connection"),
        ("relay plain:empty", {}, "the table quorumlog_outbox cannot be read"),
        ("consume plain:connect kafka://a http://a.example --name n", {}, "dtm_barrier cannot be read"),
        ("consume plain:connect kafka://a broken:pay --name n", {}, "broken:pay: KeyError"),
        ("consume plain:connect kafka://a plain:pay --name n", {}, "with `def`"),
    ],
)
def test_a_mistake_ends_the_command_with_its_cause(producer, broker, words, variables, cause):
    status, said = run(variables | {"QUORUMLOG_KAFKA": broker}, *words.split())
    assert (status, said.count("\n"), cause in said, "database error" in said) == (2, 1, True, False), said


@pytest.mark.slow
@pytest.mark.parametrize("then", ["producer.db", "empty.db", "it is stopped"])
async def test_a_relay_waits_for_a_database_that_is_down(producer, endpoints, tmp_path, then):
    producer.add(f"{endpoints.url}/do", [1])
    with started({}, "relay", "plain:late") as relay:
        await until(lambda: "waiting for the outbox's database: ConnectionRefusedError" in log())
        if then.endswith(".db"):
            (tmp_path / "next").write_text(then)
            (tmp_path / "next").rename("is_up")
        if then == "producer.db":
            await until(producer.is_done)
        if then != "empty.db":
            relay.terminate()
        assert relay.wait(60) == (2 if then == "empty.db" else 0)
