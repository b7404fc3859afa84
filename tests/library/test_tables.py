"""The DDL of the library's tables, and the command that prints it. `create_table` is tested on each database,
in tests/library/databases/test_tables.py."""

import sqlite3
from contextlib import closing

import pytest

from quorumlog import tables
from quorumlog.tables.definitions import DIALECTS
from quorumlog_cli.commands.library import WORDS
from quorumlog_cli.main import main


@pytest.mark.parametrize("dialect", DIALECTS)
@pytest.mark.parametrize("names", [(), ("quorumlog_outbox",), ("quorumlog_reservations", "dtm_barrier")])
def test_the_command_prints_what_the_function_returns(dialect, names, capsys):
    assert main(["tables", dialect, *names]) == 0
    *printed, rest = (each.strip() for each in capsys.readouterr().out.split(";"))
    assert (printed, rest) == (tables.ddl(dialect, *names), "")
    assert [each.split()[5] for each in printed if "TABLE" in each] == list(names or tables.NAMES)


def test_the_printed_script_may_run_twice(capsys):
    main(["tables", "sqlite"])
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.executescript(capsys.readouterr().out * 2)
        found = connection.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall()
    assert tuple(name for (name,) in found) == tables.NAMES


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        ([], "specify a database: postgresql, mysql, mariadb, sqlite"),
        (["oracle"], "unknown database 'oracle': choose from postgresql, mysql, mariadb, sqlite"),
        (
            ["sqlite", "dtm_barrier", "\x1b[2J"],
            r"unknown table '\x1b[2J': choose from dtm_barrier, quorumlog_",
        ),
    ],
)
def test_mistakes(arguments, problem, capsys):
    assert main(["tables", *arguments]) == 2
    out, err = capsys.readouterr()
    assert (out, err.count("\n")) == ("", 1)
    assert err.startswith(f"quorumlog tables: {problem}")


def test_the_help_and_the_completion_have_all_databases_and_tables(capsys):
    with pytest.raises(SystemExit, match="0"):
        main(["help", "tables"])
    text = capsys.readouterr().out
    assert (*DIALECTS, *tables.NAMES) == WORDS
    assert not [word for word in WORDS if word not in text]
