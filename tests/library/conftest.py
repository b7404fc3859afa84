"""The database of the participant, which is an SQLite file.

QUORUMLOG_TEST_DATABASE='psycopg2 {"host": "127.0.0.1", "dbname": "test"}' runs the tests of the barrier
on another database with that driver. They delete their tables there.
"""

import json
import os
import sqlite3
from collections.abc import Callable
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from tests.library.bank import Bank

DATABASE = os.environ.get("QUORUMLOG_TEST_DATABASE")


@pytest.fixture
def connect(tmp_path: Path) -> Callable[[], Any]:
    if DATABASE:
        driver, _, options = DATABASE.partition(" ")
        return partial(import_module(driver).connect, **json.loads(options))

    def connect_sqlite() -> sqlite3.Connection:
        connection = sqlite3.connect(tmp_path / "bank.db", timeout=60)
        connection.execute("PRAGMA synchronous = OFF")  # no test simulates a power cut
        return connection

    return connect_sqlite


@pytest.fixture
def bank(connect: Callable[[], Any]) -> Bank:
    return Bank(connect)
