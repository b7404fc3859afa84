"""The commands `quorumlog outbox ...`, with the module of a service in the current directory."""

import asyncio
import json
import os
import sys
from pathlib import Path

import pytest

from quorumlog import create_table, outbox
from quorumlog.outbox.command import main
from quorumlog.outbox.relay import leases
from tests.library.outbox.consumer import Consumer
from tests.library.outbox.kafka_broker import broker, mock
from tests.support import ROOT
from tests.support.outbox_producer import Producer, until
from tests.support.stalled_pipe import stalled_pipe

__all__ = ["broker", "mock"]

SERVICE = "import sqlite3\n\ndef connect():\n    return sqlite3.connect('producer.db')\n"


@pytest.fixture
def producer(producer: Producer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Producer:
    """The service is the module `a_service`."""
    (tmp_path / "a_service.py").write_text(SERVICE)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.delitem(sys.modules, "a_service", raising=False)
    return producer


def run(*arguments: str) -> int:
    return main(arguments, "quorumlog outbox")


async def test_what_waits_and_what_people_decide(
    producer: Producer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(leases, "BACKOFF_S_MAX", 0.0)
    consumer = Consumer(tmp_path / "consumer.db")
    consumer.poisoned = {1}
    async with consumer.serve() as url, producer.relay():
        poison, _ = producer.add(f"{url}/do", [1, 2], key="k")
        await until(lambda: producer.status().stuck)
    assert run("list", "a_service:connect") == 0
    count, message, reason = capsys.readouterr().out.splitlines()
    assert count.startswith("2 messages wait, the oldest for ")
    assert message.startswith(f"{poison}: waiting, key k, ") and message.endswith(" failures, 1 behind it")
    assert reason == f"  {url}/do: HTTP 500: poison"
    assert run("list", "a_service:connect", "--json") == 0
    shown = json.loads(capsys.readouterr().out)
    assert (shown["waiting"], shown["stuck"][0]["id"]) == (2, poison)
    assert [run(decide, "a_service:connect", poison) for decide in ("retry", "drop", "drop")] == [0, 0, 1]
    assert capsys.readouterr().err == f"quorumlog outbox drop: no pending message: {poison}\n"
    assert run("retry", "a_service:connect", poison) == 1
    assert "add --dropped" in capsys.readouterr().err
    assert run("retry", "a_service:connect", poison, "--dropped") == 0
    assert producer.status().waiting == 2


def test_a_payload_is_shown_only_on_request(producer: Producer, capsys: pytest.CaptureFixture[str]) -> None:
    producer.store(["http://a"], id="m1", payload='{"name":\n"a  b\x7f"}')
    for options in ([], ["--json"]):
        assert run("show", "a_service:connect", "m1", *options) == 0
        assert "name" not in capsys.readouterr().out
    assert run("show", "a_service:connect", "m1", "--payload") == 0
    assert capsys.readouterr().out.splitlines()[2] == '  {"name": "a  b "}'
    assert run("show", "a_service:connect", "m1", "--payload", "--json") == 0
    assert json.loads(json.loads(capsys.readouterr().out)["messages"][0]["payload"]) == {"name": "a  b\x7f"}


@pytest.mark.parametrize(
    ("source", "status", "problem"),
    [
        ("a_service", 2, "a_service: expected MODULE:NAME"),
        ("no_service:connect", 2, "No module named 'no_service'"),
        ("a_service:none", 2, "has no attribute 'none'"),
        ("a_service:__name__", 2, "str is not a database"),
        ("a_service:connect", 2, "no such table: quorumlog_outbox"),
    ],
)
def test_a_source_that_cannot_be_used(
    producer: Producer,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    source: str,
    status: int,
    problem: str,
) -> None:
    (tmp_path / "producer.db").unlink()
    assert run("list", source) == status
    assert problem in capsys.readouterr().err


@pytest.mark.slow
async def test_a_relay_as_a_process(producer: Producer, tmp_path: Path) -> None:
    consumer = Consumer(tmp_path / "consumer.db")
    command = [sys.executable, "-m", "quorumlog", "outbox", "relay", "a_service:connect"]
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    async with consumer.serve() as url:
        producer.add(f"{url}/do", [1])
        relay = await asyncio.create_subprocess_exec(*command, cwd=tmp_path, env=environment)
        await until(producer.is_done)
        relay.terminate()
        assert (await relay.wait(), consumer.effects()) == (0, [1])
    assert outbox.status(producer.connect) == (0, 0.0, [])


@pytest.mark.slow
async def test_a_relay_delivers_and_stops_although_nobody_reads_its_log(
    producer: Producer, tmp_path: Path
) -> None:
    (tmp_path / "a_service.py").write_text(f"{SERVICE}\nimport logging\nlogging.warning('imported')\n")
    consumer = Consumer(tmp_path / "consumer.db")
    command = [sys.executable, "-m", "quorumlog", "outbox", "relay", "a_service:connect"]
    async with consumer.serve() as url:
        producer.add(f"{url}/do", [1])
        with stalled_pipe() as (_, pipe):
            relay = await asyncio.create_subprocess_exec(*command, cwd=tmp_path, stderr=pipe)
            await until(producer.is_done)
            relay.terminate()
            assert (await asyncio.wait_for(relay.wait(), 60), consumer.effects()) == (0, [1])


def test_malformed_headers_in_the_environment(
    producer: Producer, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("QUORUMLOG_OUTBOX_HEADERS", "Authorization: secret")
    assert run("relay", "a_service:connect") == 2
    assert capsys.readouterr().err == "quorumlog outbox relay: QUORUMLOG_OUTBOX_HEADERS is not valid JSON\n"


def test_what_became_of_messages(producer: Producer, capsys: pytest.CaptureFixture[str]) -> None:
    producer.store(["kafka://a"], key=lambda _: "k", id="m1", state="sent", is_open=0)
    producer.store(["kafka://a"], key=lambda _: "k", id="m2", failures=12, reason="down\x1b[2J")
    assert run("show", "a_service:connect", "--key", "k", "--limit", "2") == 0
    assert capsys.readouterr().out.splitlines() == [
        "ID  KEY  STATE      ATTEMPTS  REASON",
        "m1  k    delivered  1         -",
        "m2  k    waiting    12        down [2J",
        "next page: --after 2",
    ]
    assert run("show", "a_service:connect", "m2", "--json") == 0
    shown = json.loads(capsys.readouterr().out)
    assert (shown["next_after"], [each["state"] for each in shown["messages"]]) == (None, ["waiting"])
    assert run("show", "a_service:connect", "--key", "k", "--after", "2") == 0
    assert run("show", "a_service:connect", "m3") == 1
    assert "add --consumer NAME" in capsys.readouterr().err
    assert run("show", "a_service:connect", "--limit", "0") == 2


def test_an_id_that_begins_with_a_hyphen(producer: Producer, capsys: pytest.CaptureFixture[str]) -> None:
    producer.store(["http://a"], id="-St1@account")
    for command in ("show", "retry", "drop"):
        with pytest.raises(SystemExit, match="2"):
            run(command, "a_service:connect", "-St1@account")
        assert "Put -- before an id" in capsys.readouterr().err
        assert run(command, "a_service:connect", "--", "-St1@account") == 0


def test_unreadable_records_hide_no_stuck_key_and_are_dropped_at_once(
    producer: Producer, capsys: pytest.CaptureFixture[str]
) -> None:
    producer.store(["unreadable://"] * 150, key=lambda n: f"k{n}", id="bad@account", reason="not JSON")
    producer.store(["http://a"], key=lambda _: "ann", reason="locked")
    assert run("list", "a_service:connect") == 0
    *_, last, _, more, unreadable = capsys.readouterr().out.splitlines()
    assert "key ann" in last and more == "only the first 100 stuck keys are shown"
    assert unreadable.startswith("150 records are unreadable")
    assert run("drop", "a_service:connect") == run("drop", "a_service:connect", "m", "--unreadable", "a") == 2
    assert run("drop", "a_service:connect", "--unreadable", "other") == 1
    assert run("drop", "a_service:connect", "--unreadable", "account") == 0
    assert capsys.readouterr().out == "dropped 150 unreadable records\n"
    assert run("list", "a_service:connect", "--json") == 0
    shown = json.loads(capsys.readouterr().out)
    assert (shown["waiting"], shown["has_more_stuck"], shown["unreadable"]) == (1, False, 0)


def test_a_consumer_with_bad_arguments(producer: Producer, capsys: pytest.CaptureFixture[str]) -> None:
    assert run("consume", "a_service:connect", "orders", "http://a.example", "--name", "n") == 2
    assert "kafka://TOPIC or rabbitmq://QUEUE" in capsys.readouterr().err
    assert run("consume", "a_service:connect", "kafka://orders", "a_service:pay", "--name", "n") == 2
    assert "a_service:pay: module 'a_service' has no attribute" in capsys.readouterr().err


@pytest.mark.slow
async def test_a_function_consumes_as_a_process(producer: Producer, tmp_path: Path, broker: str) -> None:
    function = "def pay(cursor, number):\n    cursor.execute('INSERT INTO paid VALUES (?)', [number])\n"
    (tmp_path / "a_service.py").write_text(f"{SERVICE}\n{function}")
    create_table(producer.connect)
    producer.execute("CREATE TABLE paid (number)")
    producer.add("kafka://orders", [7])
    arguments = ["outbox", "consume", "a_service:connect", "kafka://orders", "a_service:pay", "--name", "n"]
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        "quorumlog",
        *arguments,
        cwd=tmp_path,
        env=os.environ | {"QUORUMLOG_KAFKA": broker},
    )
    try:
        await until(lambda: producer.select("SELECT * FROM paid") == [(7,)])
    finally:
        process.terminate()
    assert await process.wait() == 0
