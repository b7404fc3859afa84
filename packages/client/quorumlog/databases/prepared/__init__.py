"""Prepared transactions, which survive a crash of the database and keep their locks until the decision.

A transaction that cannot be committed or rolled back would keep its locks forever, so every precondition for
finishing it is checked before it is prepared.
"""

from ..base import Database, followed_by
from .base import InDoubt, NotPrepared, Prepared, ReadOnly, Unsupported
from .mysql import MysqlPrepared
from .postgres import PostgresPrepared

__all__ = ["InDoubt", "NotPrepared", "Prepared", "ReadOnly", "Unsupported", "list_prepared", "prepared"]


def prepared(database: Database, name: str) -> Prepared:
    """Return the transaction called `name`. `database` must be in a transaction. Raises Unsupported."""
    return _implementation(database)(database, name)


async def list_prepared(database: Database) -> list[InDoubt]:
    """Return all prepared transactions of a database. Raises Unsupported."""
    await database.begin()
    try:
        async with followed_by(database.rollback):
            return await _implementation(database).list_all(database)
    finally:
        database.close()


def _implementation(database: Database) -> type[PostgresPrepared | MysqlPrepared]:
    if database.is_postgres:
        return PostgresPrepared
    if database.is_mysql:
        return MysqlPrepared
    raise Unsupported(
        "this database cannot prepare transactions, but PostgreSQL, MySQL and MariaDB can. Use a saga or TCC"
        " here"
    )
