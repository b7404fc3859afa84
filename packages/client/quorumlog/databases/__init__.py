"""One interface to all supported database drivers, so that barriers, XA and the outbox are written once.

A participant's work gets the handle that is usual for its driver: a cursor with the DB-API and Django, a
connection or session with SQLAlchemy, and a connection with asyncpg. docs/reference/database-support.md has
the rules.

    base.py         `Database`, the interface
    errors.py       its exceptions
    sources.py      opens a connection, and chooses the adapter for it
    conflicts.py    runs a transaction, and retries it after conflicts
    outages.py      tells a lost connection or a lock timeout from a failure of the work
    scopes.py       gives a thread its own connections of Django, and its own context of Flask
    replication.py  checks that a commit has reached the standby, with semi_sync.py for MySQL's status
    prepared/       prepared transactions, for XA
    statements.py   builds statements for many values or rows
    text.py         refuses text that an encoding would change
    borrowed.py     keeps the caller's settings in every transaction, with settings.py for PostgreSQL's
    open_work.py    refuses a connection with uncommitted writes, with mysql_writes.py for MySQL's
    drivers.py      asks any driver about autocommit and open transactions
    dbapi.py, psycopg.py, asyncpg.py, sqlalchemy.py, django.py: the adapters, each imported on first use
"""

from .base import Database, Work, WrongUse
from .conflicts import is_wrong_type, transact
from .errors import NotReplicated, UnstorableText
from .sources import AsyncSource, Source, check_source, join, open_database, use

__all__ = [
    "AsyncSource",
    "Database",
    "NotReplicated",
    "Source",
    "UnstorableText",
    "Work",
    "WrongUse",
    "check_source",
    "is_wrong_type",
    "join",
    "open_database",
    "transact",
    "use",
]
