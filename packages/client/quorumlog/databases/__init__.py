"""One interface to all supported database drivers, so that barriers, XA and the outbox are written once.

A participant's work receives its driver's usual handle: a cursor with the DB-API and Django, a
connection or session with SQLAlchemy, and a connection with asyncpg. docs/reference/database-support.md has
the rules. Start with the interface in `base.py`. `sources.py` imports a driver's adapter on first use.
"""

from .base import Database, InvalidUsage, Work
from .conflicts import is_wrong_type, transact
from .errors import NotReplicated, UnstorableText
from .sources import AsyncSource, Source, check_source, join, open_database, use

__all__ = [
    "AsyncSource",
    "Database",
    "InvalidUsage",
    "NotReplicated",
    "Source",
    "UnstorableText",
    "Work",
    "check_source",
    "is_wrong_type",
    "join",
    "open_database",
    "transact",
    "use",
]
