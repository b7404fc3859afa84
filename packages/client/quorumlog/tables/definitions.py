"""The definitions of the library's tables, and their DDL for each database."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

DIALECTS: Final = ("postgresql", "mysql", "mariadb", "sqlite")
"""Dialect names, as in SQLAlchemy's `dialect.name` and Django's `connection.vendor`."""

_MYSQL_TYPES: Final = {"BIGSERIAL": "BIGINT AUTO_INCREMENT", "LONGTEXT": "LONGTEXT"}
_TYPES: Final = {
    "postgresql": {"BIGSERIAL": "BIGSERIAL", "LONGTEXT": "TEXT"},
    "mysql": _MYSQL_TYPES,
    "mariadb": _MYSQL_TYPES,
    "sqlite": {"BIGSERIAL": "INTEGER", "LONGTEXT": "TEXT"},
}
"""Type names that differ by dialect. SQLite may reuse a deleted row's number, but a new row always gets a
higher number than every existing row, which is enough for ordering."""

_MYSQL_OPTIONS: Final = "ENGINE=InnoDB ROW_FORMAT=DYNAMIC DEFAULT CHARSET=utf8mb4 COLLATE=utf8mb4_bin"
"""Server defaults may be non-transactional, limit a key column to 767 bytes, or ignore case."""


@dataclass(frozen=True)
class Table:
    """The definition of a table. No column may be NULL."""

    name: str
    purpose: str
    """The features that need the table, for the command's help."""
    columns: Mapping[str, str]
    primary_key: tuple[str, ...]
    indexes: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """The columns of each index, by its name. Indexes only make queries faster."""

    @property
    def key_columns(self) -> set[str]:
        """The columns by which rows are looked up."""
        return set(self.primary_key).union(*self.indexes.values())

    def statements(self, dialect: str) -> list[str]:
        """Return the statements that create the table and its indexes if they do not exist."""
        types = _TYPES[dialect]
        lines = [f"{name} {types.get(kind, kind)} NOT NULL" for name, kind in self.columns.items()]
        lines.append(f"PRIMARY KEY ({', '.join(self.primary_key)})")
        if dialect in ("mysql", "mariadb"):  # MySQL has no CREATE INDEX IF NOT EXISTS
            lines += (f"INDEX {name} ({', '.join(columns)})" for name, columns in self.indexes.items())
            return [f"{self._create(lines)} {_MYSQL_OPTIONS}"]
        return [self._create(lines), *(self.create_index(dialect, name) for name in self.indexes)]

    def create_index(self, dialect: str, name: str) -> str:
        """Return the statement that adds one of the indexes to the existing table."""
        condition = "" if dialect == "mysql" else "IF NOT EXISTS "
        return f"CREATE INDEX {condition}{name} ON {self.name} ({', '.join(self.indexes[name])})"

    def _create(self, lines: list[str]) -> str:
        return f"CREATE TABLE IF NOT EXISTS {self.name} (\n    " + ",\n    ".join(lines) + "\n)"


BARRIER: Final = Table(
    "dtm_barrier",
    "participants, senders of messages, reservations and run.transaction",
    {
        "gid": "VARCHAR(128)",
        "branch_id": "VARCHAR(128)",
        "op": "VARCHAR(45)",
        "barrier_id": "VARCHAR(45)",
        "trans_type": "VARCHAR(45)",
        "reason": "VARCHAR(45)",
        "answer": "TEXT",
        "created_unix_s": "BIGINT",
    },
    # The table must have no other unique index. When MySQL finds a duplicate in one, it takes a gap lock, and
    # unrelated transactions deadlock.
    primary_key=("gid", "branch_id", "op", "barrier_id"),
)

OUTBOX: Final = Table(
    "quorumlog_outbox",
    "the transactional outbox",
    {
        "number": "BIGSERIAL",
        "id": "VARCHAR(128)",
        "message_key": "VARCHAR(128)",
        "url": "TEXT",
        "payload": "LONGTEXT",
        "check_back": "TEXT",
        "reverse_url": "TEXT",
        "failures_max": "INTEGER",
        "state": "VARCHAR(16)",
        "is_open": "SMALLINT",
        "failures": "INTEGER",
        "may_have_arrived": "SMALLINT",
        "reason": "TEXT",
        "lease": "VARCHAR(32)",
        "due_unix_ms": "BIGINT",
        "created_unix_ms": "BIGINT",
    },
    primary_key=("number",),
    indexes={
        "quorumlog_outbox_due": ("is_open", "due_unix_ms"),
        "quorumlog_outbox_key": ("is_open", "message_key", "number"),
        "quorumlog_outbox_id": ("id",),
    },
)

RESERVATIONS: Final = Table(
    "quorumlog_reservations",
    "the ready-made participants for reservations",
    {
        "place": "VARCHAR(255)",
        "row_key": "VARCHAR(255)",
        "branch_id": "VARCHAR(128)",
        "gid": "VARCHAR(128)",
        "amount": "BIGINT",
        "expires_unix_s": "BIGINT",
    },
    # This order makes it cheap to find the expired reservations of one row.
    primary_key=("place", "row_key", "branch_id", "gid"),
)

TABLES: Final = {table.name: table for table in (BARRIER, OUTBOX, RESERVATIONS)}

NAMES: Final = tuple(TABLES)
"""The names of all the library's tables."""


def ddl(dialect: str, *names: str) -> list[str]:
    """Return the SQL statements that create the library's tables and their indexes, for a migration.

    The statements leave existing tables and their rows unchanged, and have no trailing semicolons.

    Args:
        dialect: "postgresql", "mysql", "mariadb" or "sqlite". SQLAlchemy's `dialect.name` and Django's
            `connection.vendor` can be passed directly.
        names: Any of "dtm_barrier", "quorumlog_outbox" and "quorumlog_reservations". By default, all.

    Raises:
        ValueError: The dialect or a name is unknown.
    """
    if dialect not in DIALECTS:
        raise ValueError(f"unknown database {dialect!r}: choose from {', '.join(DIALECTS)}")
    for name in names:
        if name not in TABLES:
            raise ValueError(f"unknown table {name!r}: choose from {', '.join(NAMES)}")
    return [sql for name in dict.fromkeys(names or NAMES) for sql in TABLES[name].statements(dialect)]
