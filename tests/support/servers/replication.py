"""A primary with a synchronous standby, in PostgreSQL and in MySQL 8, and the steps of a failover."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from typing import Any

from quorumlog.databases.drivers import set_autocommit
from tests.support.ports import free_port
from tests.support.servers.database import Server
from tests.support.servers.mysql import Mysql
from tests.support.servers.postgres import Postgres
from tests.support.servers.process import START_S_MAX, find


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + START_S_MAX
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)  # the pause between two checks of the condition


def administer(server: Server, *statements: str) -> None:
    with closing(server.connect()) as connection, connection.cursor() as cursor:
        set_autocommit(connection, True)
        for statement in statements:
            cursor.execute(statement)


class Pair:
    """Two servers. Commits on the primary wait for the standby without a time limit."""

    primary: Any
    standby: Any

    def cut(self) -> None:
        """Keep the standby from receiving anything more."""
        raise NotImplementedError

    def heal(self) -> None:
        raise NotImplementedError

    def waiting(self) -> int:
        """Return the number of commits that wait for the standby."""
        raise NotImplementedError

    def set_synchronous(self, is_on: bool) -> None:
        """Turning it off also lets the waiting commits succeed."""
        raise NotImplementedError

    def promote(self) -> None:
        """Make the standby the primary, with all that it has received. It is not synchronous."""
        raise NotImplementedError

    def fail_over(self) -> None:
        self.primary.kill()
        self.promote()


class _PostgresStandby(Postgres):
    def __init__(self, primary: Postgres) -> None:
        self._primary = primary
        super().__init__()

    def _create(self) -> None:
        self._hand_over_directory()
        copy = [str(find("pg_basebackup")), "-d", self._primary.url, "-D", f"{self.directory}/data"]
        subprocess.run([*copy, "-R", "-N", "-c", "fast"], check=True, capture_output=True, **self._options())


class PostgresPair(Pair):
    program = Postgres.program

    def __init__(self, stack: ExitStack) -> None:
        self.primary = Postgres()
        stack.callback(self.primary.stop)
        self.standby = _PostgresStandby(self.primary)
        stack.callback(self.standby.stop)
        self.set_synchronous(True)

    def cut(self) -> None:
        self._set(self.standby, "primary_conninfo", "")
        wait_until(lambda: not self.primary.execute("SELECT 1 FROM pg_stat_replication"))

    def heal(self) -> None:
        self._set(self.standby, "primary_conninfo", self.primary.url)

    def waiting(self) -> int:
        return len(self.primary.execute("SELECT 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep'"))

    def set_synchronous(self, is_on: bool) -> None:
        self._set(self.primary, "synchronous_standby_names", "*" if is_on else "")
        # The checkpointer publishes this setting, before it begins the second of these at the latest.
        administer(self.primary, "CHECKPOINT", "CHECKPOINT")

    def promote(self) -> None:
        self.primary, self.standby = self.standby, self.primary
        assert self.primary.execute("SELECT pg_promote()") == [(True,)]

    def _set(self, server: Postgres, name: str, value: str) -> None:
        administer(server, f"ALTER SYSTEM SET {name} = '{value}'", "SELECT pg_reload_conf()")
        wait_until(lambda: server.execute(f"SHOW {name}") == [(value,)])


class _SemiSyncMysql(Mysql):
    """Replication needs TCP, so this also listens on loopback."""

    port = 0

    def _create(self) -> None:
        super()._create()
        self.port = free_port()

    def _command(self) -> list[str]:
        command = [*super()._command(), "--innodb-redo-log-capacity=16M"]
        if not self.port:
            return command
        return [
            *command,
            *("--skip-networking=OFF", "--bind-address=127.0.0.1", f"--port={self.port}"),
            *(f"--server-id={self.port}", "--gtid-mode=ON", "--enforce-gtid-consistency"),
            "--plugin-load=semisync_source.so;semisync_replica.so",
            *("--rpl-semi-sync-replica-enabled", "--rpl-semi-sync-source-timeout=4294967295"),
        ]


class MysqlPair(Pair):
    program = Mysql.program

    def __init__(self, stack: ExitStack) -> None:
        self.primary, self.standby = self._start(stack), self._start(stack)
        self._follow()

    def cut(self) -> None:
        administer(self.standby, "STOP REPLICA IO_THREAD")

    def heal(self) -> None:
        administer(self.standby, "START REPLICA IO_THREAD")

    def waiting(self) -> int:
        return int(self.primary.execute("SHOW STATUS LIKE 'Rpl_semi_sync_source_wait_sessions'")[0][1])

    def set_synchronous(self, is_on: bool) -> None:
        administer(self.primary, f"SET GLOBAL rpl_semi_sync_source_enabled = {int(is_on)}")

    def promote(self) -> None:
        self.cut()
        self.primary, self.standby = self.standby, self.primary
        received = "SELECT received_transaction_set FROM performance_schema.replication_connection_status"
        assert self.primary.execute(f"SELECT WAIT_FOR_EXECUTED_GTID_SET(({received}), 60)") == [(0,)]
        administer(self.primary, "STOP REPLICA", "RESET REPLICA ALL", "SET GLOBAL read_only = OFF")

    def switch_over(self) -> None:
        """Exchange the roles. Connections to the former primary stay open."""
        administer(self.primary, "SET GLOBAL super_read_only = ON")
        self.set_synchronous(False)
        self.promote()
        self._follow()

    def _start(self, stack: ExitStack) -> _SemiSyncMysql:
        server = _SemiSyncMysql()
        stack.callback(server.stop)
        administer(server, "RESET BINARY LOGS AND GTIDS")
        return server

    def _follow(self) -> None:
        self.set_synchronous(True)
        administer(
            self.standby,
            "SET GLOBAL super_read_only = ON",
            f"CHANGE REPLICATION SOURCE TO SOURCE_HOST = '127.0.0.1', SOURCE_PORT = {self.primary.port},"
            " SOURCE_USER = 'root', SOURCE_AUTO_POSITION = 1, GET_SOURCE_PUBLIC_KEY = 1",
            "START REPLICA",
        )
