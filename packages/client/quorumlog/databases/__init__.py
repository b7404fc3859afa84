"""One interface to all supported database drivers, so that barriers, XA and the outbox are written once.

A participant's work gets the handle that is usual for its driver: a cursor with the DB-API and Django, a
connection or session with SQLAlchemy, and a connection with asyncpg.

    base.py       `Database`, the interface
    sources.py    opens a connection, and chooses the adapter for it
    conflicts.py  runs a transaction, and retries it after conflicts
    prepared.py   prepared transactions, for XA
    dbapi.py, sqlalchemy.py, django.py, asyncpg.py: the adapters, each imported on first use
"""

from .base import Database, Work, WrongUse
from .conflicts import is_wrong_type, transact
from .sources import AsyncSource, Source, check_source, join, load_source, open_database, use

__all__ = [
    "AsyncSource",
    "Database",
    "Source",
    "Work",
    "WrongUse",
    "check_source",
    "is_wrong_type",
    "join",
    "load_source",
    "open_database",
    "transact",
    "use",
]
