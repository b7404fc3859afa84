"""Queries about the semi-synchronous replication of MySQL and MariaDB. They need no privilege.

Only MariaDB runs the text in `/*M! */`, and only MySQL 8 or later that in `/*!80000 */`. The names of the
variables contain the primary's *role*: "source", or "master" in MariaDB and in MySQL's older plugin.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

ROLE: Final = """COALESCE(NULL
    /*M!100303 , IF(@@rpl_semi_sync_master_enabled, 'master', NULL) */
    /*!80000 , (
        SELECT SUBSTRING_INDEX(plugin_name, '_', -1) FROM information_schema.plugins
        WHERE CASE WHEN plugin_name NOT IN ('rpl_semi_sync_source', 'rpl_semi_sync_master') THEN FALSE
        WHEN 'ON' = (
            SELECT variable_value FROM performance_schema.global_status
            WHERE variable_name = CONCAT(plugin_name, '_status')
        ) THEN TRUE ELSE 'ON' = (
            SELECT variable_value FROM performance_schema.global_variables
            WHERE variable_name = CONCAT(plugin_name, '_enabled')
        ) END
    ) */, '')"""
"""An expression for the role, or for "" unless semi-sync is enabled.

MySQL has its variables only with a plugin, and rejects a statement that names a missing one. Listing all of
them takes about a millisecond, so that is tried last.
"""

_WAIT_FOR_GOOD_MS: Final = 4_294_967_295
"""The timeout that the manual recommends, which is 49 days."""
_REPLICA: Final = {"source": "replica", "master": "slave"}


def status_query(role: str) -> str:
    """Return the query for a `Status`. FOR UPDATE makes a proxy send it to the primary."""
    name = f"rpl_semi_sync_{role}"
    return f"""SELECT @@{name}_enabled,
        @@{name}_timeout >= {_WAIT_FOR_GOOD_MS}, @@{name}_wait_no_{_REPLICA[role]},
        @@server_id, UNIX_TIMESTAMP(), (
            SELECT GROUP_CONCAT(variable_value ORDER BY variable_name)
            FROM /*M! information_schema.global_status */ /*!80000 performance_schema.global_status */
            WHERE variable_name IN (
                '{name}_clients', '{name}_no_times', '{name}_no_tx', '{name}_status', 'uptime'
            )
        ) FOR UPDATE"""  # noqa: S608 - the role is a key of _REPLICA


class Status(NamedTuple):
    """If this is on and equal before and after a commit, a replica has acknowledged that commit."""

    is_on: bool
    has_fallen_back: bool
    """Whether it is enabled but asynchronous, as its settings allow after a timeout or without a replica."""
    interruptions: int
    unacknowledged_commits: int
    server: tuple[int, int]
    """Its id and start time. A pool or proxy may lead to another one, or to the same after a restart."""

    @classmethod
    def parse(cls, rows: list[tuple[Any, ...]]) -> Status:
        [(is_enabled, never_times_out, waits_without_replica, server_id, now, values)] = rows
        replicas, interruptions, unacknowledged, status, uptime = values.split(",")
        is_on = status == "ON" and bool(int(replicas) or waits_without_replica)  # MariaDB says ON regardless
        has_fallen_back = bool(is_enabled) and not is_on and not (never_times_out and waits_without_replica)
        server = int(server_id), int(now) - int(uptime)
        return cls(is_on, has_fallen_back, int(interruptions), int(unacknowledged), server)
