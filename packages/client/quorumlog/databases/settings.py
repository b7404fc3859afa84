"""Carries PostgreSQL's settings beyond the end of the transaction in which the caller has made them."""

from __future__ import annotations

from typing import Final, NamedTuple

from .base import Database

_CHANGED: Final = """
SELECT name, current_setting(name, true) FROM (
    SELECT name, 0 FROM pg_settings WHERE source = 'session' AND left(name, 12) <> 'transaction_'
    UNION SELECT (regexp_matches(code, ?, 'gi'))[1], 0 FROM (
        SELECT concat(qual, with_check) FROM pg_policies
        UNION ALL SELECT prosrc FROM pg_proc WHERE oid >= 16384
        UNION ALL SELECT pg_get_expr(adbin, adrelid) FROM pg_attrdef
    ) AS definitions (code)
    UNION VALUES ('session_authorization', 1), ('role', 2)
) AS names (name, rank) WHERE current_setting(name, true) IS NOT NULL ORDER BY rank"""
"""PostgreSQL does not list custom variables, so their names come from the policies, functions and defaults
that read them. The role is last, since it may lack the privilege to set the others."""

_CUSTOM_VARIABLE: Final = r"current_setting\s*\(\s*'(\w+\.[\w.]+)'"


class Settings(NamedTuple):
    """The settings of a transaction."""

    isolation: str
    values: list[tuple[str, str]]

    @classmethod
    async def read(cls, database: Database) -> Settings:
        [(isolation,)] = await database.select("SHOW transaction_isolation")
        return cls(isolation, await database.select(_CHANGED, _CUSTOM_VARIABLE))

    async def apply(self, database: Database) -> None:
        """Repeat them in a transaction that has just begun, and only for that one."""
        await database.execute(f"SET TRANSACTION ISOLATION LEVEL {self.isolation}")
        for name, value in self.values:
            await database.select(
                "SELECT set_config(?, ?, true) WHERE current_setting(?, true) IS DISTINCT FROM ?",
                *(name, value, name, value),
            )


async def is_continuable(database: Database) -> bool:
    """Return whether the open transaction is as good as a new one: it may write, and has no old snapshot."""
    return bool(
        await database.select(
            "SELECT 1 WHERE current_setting('transaction_isolation') = 'read committed'"
            " AND current_setting('transaction_read_only') = 'off'"
        )
    )
