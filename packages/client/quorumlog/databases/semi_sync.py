"""Status queries for semi-synchronous replication in MySQL and MariaDB. They need no privileges.

Text in `/*M! */` runs only on MariaDB, and text in `/*!80000 */` only on MySQL 8 or later. Variable names
contain the primary's *role*: "source", or "master" in MariaDB and in MySQL's older plugin.
"""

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
"""An expression that evaluates to the role, or to "" if semi-sync is disabled.

MySQL defines the variables only when the plugin is loaded, and rejects a statement that names a missing one.
Listing all variables takes about a millisecond, so it is tried last.
"""

_WAIT_FOREVER_MS: Final = 4_294_967_295
"""The timeout that the manual recommends, which is 49 days."""
_REPLICA: Final = {"source": "replica", "master": "slave"}


def status_query(role: str) -> str:
    """Return the query for a `Status`. FOR UPDATE makes a proxy send it to the primary."""
    name = f"rpl_semi_sync_{role}"
    return f"""SELECT @@{name}_enabled,
        @@{name}_timeout >= {_WAIT_FOREVER_MS}, @@{name}_wait_no_{_REPLICA[role]},
        @@server_id, UNIX_TIMESTAMP(), (
            SELECT GROUP_CONCAT(variable_value ORDER BY variable_name)
            FROM /*M! information_schema.global_status */ /*!80000 performance_schema.global_status */
            WHERE variable_name IN (
                '{name}_clients', '{name}_no_times', '{name}_no_tx', '{name}_status', 'uptime'
            )
        ) FOR UPDATE"""  # noqa: S608 - the role is a key of _REPLICA


class Status(NamedTuple):
    """The semi-sync status. If it is on and unchanged across a commit, a replica acknowledged the commit."""

    is_on: bool
    has_fallen_back: bool
    """Whether semi-sync is enabled but allowed to be asynchronous, after a timeout or with no replica."""
    interruptions: int
    unacknowledged_commits: int
    server: tuple[int, int]
    """The server id and start time. A pool or proxy may switch servers, or reconnect after a restart."""

    @classmethod
    def parse(cls, rows: list[tuple[Any, ...]]) -> Status:
        [(is_enabled, never_times_out, waits_without_replica, server_id, now, values)] = rows
        replicas, interruptions, unacknowledged, status, uptime = values.split(",")
        is_on = status == "ON" and bool(int(replicas) or waits_without_replica)  # MariaDB always reports ON
        has_fallen_back = bool(is_enabled) and not is_on and not (never_times_out and waits_without_replica)
        server = int(server_id), int(now) - int(uptime)
        return cls(is_on, has_fallen_back, int(interruptions), int(unacknowledged), server)
