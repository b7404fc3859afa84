"""`quorumlog tx forgotten` reads real barrier tables. The restore drill has a real cluster."""

import io
import json
import sqlite3
import tracemalloc
from contextlib import closing
from functools import partial

import pytest

from quorumlog import Barrier, create_table, outbox
from quorumlog_cli.commands.tx import forgotten
from quorumlog_cli.commands.tx.forgotten import Trace, verdict
from quorumlog_cli.console.output import Output
from quorumlog_cli.tx.client import RequestError
from tests.support.servers import KINDS

DAY_S = 86_400
BACKUP_S = 1_000 * DAY_S
RESTORE_S = BACKUP_S + 3_600


def cluster(now_s: int = RESTORE_S, *, is_restored: bool = True) -> dict:
    return {
        "restored_unix_s": RESTORE_S * is_restored,
        "lost_since_unix_s": BACKUP_S * is_restored,
        "now_unix_s": now_s,
        "id_retention_s": 7 * DAY_S,
    }


class Client:
    """A cluster that knows the ids which begin with `known`."""

    def unknown_ids(self, gids: list[str]) -> dict:
        assert len(gids) <= 1_000
        return cluster() | {"unknown": [gid for gid in gids if not gid.startswith("known")]}


def listed(connect, output_format: str = "json", *, lists_expired: bool = False) -> list[str]:
    output = Output(output_format, is_hex=False, stream=(written := io.BytesIO()))
    forgotten.run(connect, Client(), output, lists_expired=lists_expired)
    return written.getvalue().decode().splitlines()


@pytest.mark.parametrize(
    ("first_s", "last_s", "state", "expected"),
    [
        (BACKUP_S + 5, BACKUP_S + 9, cluster(), "lost"),
        (BACKUP_S - 30, BACKUP_S - 30, cluster(), "lost"),  # the service's clock is behind
        (BACKUP_S - 80 * DAY_S, BACKUP_S + 9, cluster(), "lost"),  # the id was used twice
        (BACKUP_S - 600, BACKUP_S - 600, cluster(), "unclear"),
        (BACKUP_S - 9 * DAY_S, BACKUP_S - 9 * DAY_S, cluster(), "expired"),
        (BACKUP_S + 5, BACKUP_S + 9, cluster(RESTORE_S + 30 * DAY_S), "unclear"),
        (RESTORE_S + DAY_S, RESTORE_S + DAY_S, cluster(RESTORE_S + 30 * DAY_S), "expired"),
        (BACKUP_S, BACKUP_S, cluster(is_restored=False), "lost"),
        (DAY_S, DAY_S, cluster(is_restored=False), "expired"),
    ],
)
def test_retention_is_told_from_loss(first_s, last_s, state, expected):
    assert verdict(Trace("id", "saga", first_s, last_s, 1), state) == expected


@pytest.fixture(params=["sqlite", *(pytest.param(kind, marks=pytest.mark.slow) for kind in KINDS)])
def connect(request, tmp_path):
    if request.param == "sqlite":
        return partial(sqlite3.connect, tmp_path / "shop.db")
    server = request.getfixturevalue("servers")(KINDS[request.param])
    server.execute("DROP TABLE IF EXISTS dtm_barrier")
    return server.connect


def test_each_id_is_listed_once_and_messages_of_outboxes_are_not(connect, monkeypatch, capsys):
    monkeypatch.setattr(forgotten, "PAGE_IDS", 2)
    create_table(connect)
    for gid, kind in (
        ("known", "saga"),
        ("Order", "saga"),
        ("order", "workflow"),
        ("sent", "msg"),
        ("ü", "tcc"),
    ):
        for branch in "01", "02", "03":
            Barrier(gid, kind, branch, "action", digest="0123abcd").call(connect, lambda _: None)
    outbox.process_once(connect, "from-kafka", lambda _: None, consumer="mail")
    with monkeypatch.context() as patch:
        patch.setattr("time.time", lambda: DAY_S)
        Barrier("old", "xa", "01", "action").call(connect, lambda _: None)

    found = {
        (row["gid"], row["type"], row["rows"], row["verdict"]) for row in map(json.loads, listed(connect))
    }
    kinds = {"Order": "saga", "order": "workflow", "sent": "msg", "ü": "tcc"}
    assert found == {(gid, kind, 3, "lost") for gid, kind in kinds.items()}
    assert "knows 1, and has lost 4. Retention has removed 1" in capsys.readouterr().err
    header, *rows = listed(connect, "table", lists_expired=True)
    assert header.startswith("VERDICT") and len(rows) == 5
    assert ["expired", "xa", *["1970-01-02T00:00:00Z"] * 2, "old"] in map(str.split, rows)


def test_a_database_without_the_table_is_an_error(tmp_path):
    with pytest.raises(RequestError, match=r"cannot query the database.*dtm_barrier"):
        listed(partial(sqlite3.connect, tmp_path / "other.db"))


@pytest.mark.slow
def test_a_million_lost_rows_take_bounded_memory_and_no_write_lock(tmp_path, capsys):
    connect = partial(sqlite3.connect, tmp_path / "shop.db")
    create_table(connect)
    with closing(connect()) as writer, (tmp_path / "listed").open("wb") as file:
        rows = ((f"order-{n // 4}", str(n % 4), RESTORE_S) for n in range(1_000_000))
        writer.executemany(
            "INSERT INTO dtm_barrier VALUES (?, ?, 'action', '01', 'saga', 'action', '0', ?)", rows
        )
        writer.commit()
        writer.execute("BEGIN IMMEDIATE")
        tracemalloc.start()
        try:
            forgotten.run(connect, Client(), Output("json", is_hex=False, stream=file), lists_expired=False)
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert "has lost 250,000" in capsys.readouterr().err and peak_bytes < 5_000_000
