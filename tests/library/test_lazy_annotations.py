"""Python evaluates annotations on demand, so they may use names that only type checkers know."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

import quorumlog

pytestmark = pytest.mark.slow

PROGRAM = """
import functools, sqlite3
from datetime import date
from typing import TYPE_CHECKING, TypedDict

from quorumlog import answer_call, create_table
from quorumlog.databases import check_source
from quorumlog.frameworks.parameters import Function
from quorumlog.values.adapters import checker_for

if TYPE_CHECKING:
    import sqlite3.dump
    from collections.abc import Iterator
    from sqlite3 import Connection, Cursor
    from shop import Item

type Handle = Cursor
type Items = dict[str, Item]

class Order(TypedDict):
    item: Item

class Dump(TypedDict):
    item: sqlite3.dump.Item

def connect(item: Item = None) -> Connection:
    return sqlite3.connect("shop.db")

def dependency() -> Iterator[Connection]:
    yield connect()

def take(cursor: Handle, day: date) -> Item: ...

def check_unconverted(kind):
    def work(cursor: Cursor, payload: kind) -> kind:
        return payload

    create_table(connect)
    query = {"gid": "g", "trans_type": "saga", "branch_id": "01", "op": "action"}
    assert answer_call(connect, work, query, b'{"item": 1}').body == '{"item": 1}'
    assert checker_for(kind) is None
"""


@pytest.mark.parametrize(
    "statement",
    [
        "check_source(connect); check_source(dependency); check_source(functools.partial(connect, 1))",
        "function = Function(take, {}); assert function.type_of(function.parameters[1]) is date",
        "check_unconverted(Items)",
        "check_unconverted(Order)",
        "check_unconverted(Dump)",
    ],
    ids=["source", "handle", "alias", "TypedDict", "submodule"],
)
def test_a_name_that_is_undefined_at_run_time(statement: str, tmp_path: Path) -> None:
    (tmp_path / "service.py").write_text(PROGRAM + statement)
    library = {"PYTHONPATH": str(Path(quorumlog.__file__).parent.parent)}
    command = [sys.executable, "-B", "service.py"]
    done = subprocess.run(command, cwd=tmp_path, env=os.environ | library, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
