"""The tables that the library keeps in a service's database."""

from __future__ import annotations

from typing import Final

from .databases import Database

_BARRIER: Final = """
CREATE TABLE IF NOT EXISTS dtm_barrier (
    gid VARCHAR(128) NOT NULL,
    branch_id VARCHAR(128) NOT NULL,
    op VARCHAR(45) NOT NULL,
    barrier_id VARCHAR(45) NOT NULL,
    trans_type VARCHAR(45) NOT NULL,
    reason VARCHAR(45) NOT NULL,
    answer TEXT NOT NULL,
    created_unix_s BIGINT NOT NULL,
    PRIMARY KEY (gid, branch_id, op, barrier_id)
)"""
"""The table must have no other unique index. When MySQL finds a duplicate in one, it takes a gap lock, and
unrelated transactions deadlock."""


_RESERVATIONS: Final = """
CREATE TABLE IF NOT EXISTS quorumlog_reservations (
    place VARCHAR(255) NOT NULL,
    row_key VARCHAR(255) NOT NULL,
    branch_id VARCHAR(128) NOT NULL,
    gid VARCHAR(128) NOT NULL,
    amount BIGINT NOT NULL,
    expires_unix_s BIGINT NOT NULL,
    PRIMARY KEY (place, row_key, branch_id, gid)
)"""
"""The order of the key's columns makes it cheap to find the expired reservations of one row."""

_OUTBOX: Final = """
CREATE TABLE IF NOT EXISTS quorumlog_outbox (
    number {number} PRIMARY KEY,
    id VARCHAR(128) NOT NULL,
    message_key VARCHAR(128) NOT NULL,
    url TEXT NOT NULL,
    payload {payload} NOT NULL,
    check_back TEXT NOT NULL,
    reverse_url TEXT NOT NULL,
    failures_max INTEGER NOT NULL,
    state VARCHAR(16) NOT NULL,
    is_open SMALLINT NOT NULL,
    failures INTEGER NOT NULL,
    may_have_arrived SMALLINT NOT NULL,
    reason TEXT NOT NULL,
    lease VARCHAR(32) NOT NULL,
    due_unix_ms BIGINT NOT NULL,
    created_unix_ms BIGINT NOT NULL{indexes}
)"""
_INDEXES: Final = {
    "quorumlog_outbox_due": "is_open, due_unix_ms",
    "quorumlog_outbox_key": "is_open, message_key, number",
    "quorumlog_outbox_id": "id",
}


async def create_barrier(database: Database) -> None:
    # Only MySQL compares text case-insensitively by default.
    await database.execute(_BARRIER + (" COLLATE utf8mb4_bin" if database.is_mysql else ""))


async def create_reservations(database: Database) -> None:
    await create_barrier(database)
    await database.execute(_RESERVATIONS + (" COLLATE utf8mb4_bin" if database.is_mysql else ""))


async def create_outbox(database: Database) -> None:
    if database.is_mysql:  # MySQL has no CREATE INDEX IF NOT EXISTS, so the indexes are inline
        indexes = "".join(f",\n    INDEX {name} ({columns})" for name, columns in _INDEXES.items())
        number, payload = "BIGINT AUTO_INCREMENT", "LONGTEXT"
        await database.execute(
            _OUTBOX.format(number=number, payload=payload, indexes=indexes) + " COLLATE utf8mb4_bin"
        )
        return
    number = "INTEGER" if database.is_sqlite else "BIGSERIAL"
    await database.execute(_OUTBOX.format(number=number, payload="TEXT", indexes=""))
    for name, columns in _INDEXES.items():
        if database.is_postgres and await database.select(
            f"SELECT 1 WHERE to_regclass('{name}') IS NOT NULL"
        ):
            continue  # CREATE INDEX would wait for all open transactions that add messages
        await database.execute(f"CREATE INDEX IF NOT EXISTS {name} ON quorumlog_outbox ({columns})")
