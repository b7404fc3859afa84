"""A primary with a synchronous standby, in PostgreSQL, MySQL 8 and MariaDB, and the steps of a failover.

Creating a data directory takes longer than a failover. So that happens once, and each server gets a copy.
"""

import atexit
import signal
import socket
import subprocess
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import cache, partial
from pathlib import Path
from typing import Any, ClassVar, Final

from quorumlog.databases.drivers import set_autocommit
from tests.support.ports import free_port
from tests.support.servers.database import Server
from tests.support.servers.mysql import MariadbWithPrivileges, Mysql
from tests.support.servers.postgres import Postgres
from tests.support.servers.process import START_S_MAX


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


@cache
def _template(kind: type[Server], *statements: str) -> Path:
    """Return the data directory of a server that has run the statements, and has been shut down."""
    server = kind()
    atexit.register(server.stop)
    administer(server, *statements)
    server.shut_down()
    return server.directory / "data"


def _copy(template: Path, server: Server) -> None:
    subprocess.run(["cp", "--archive", template, server.directory], check=True)


class Pair:
    """Two servers. Commits on the primary wait for the standby without a time limit."""

    program: ClassVar[str | None]
    primary: Any
    standby: Any

    def connect(self) -> Any:
        """Open a service's connection to the server that is the primary now."""
        return self.connect_to(self.primary)

    def connect_to(self, server: Any) -> Any:
        """Open a service's connection to a server or a pooler."""
        return server.connect()

    def catch_up(self) -> None:
        """Wait until the standby has applied all that the primary has committed."""
        raise NotImplementedError

    def lag(self) -> None:
        """Let the standby acknowledge commits, but not apply them until it resumes or is promoted."""
        raise NotImplementedError

    def resume(self) -> None:
        raise NotImplementedError

    def cut(self) -> None:
        """Keep the standby from receiving anything more."""
        raise NotImplementedError

    def heal(self) -> None:
        raise NotImplementedError

    def waiting(self) -> list[int]:
        """Return the ids of the sessions whose commits wait for the standby."""
        raise NotImplementedError

    def set_synchronous(self, is_on: bool) -> None:
        """Turning it off also lets the waiting commits succeed."""
        raise NotImplementedError

    def kill_queries(self) -> None:
        """Interrupt the statements that wait for the standby."""
        raise NotImplementedError

    def kill_connections(self) -> None:
        """Close the connections that wait for the standby."""
        raise NotImplementedError

    def shut_down(self) -> None:
        """Stop the primary, as its service manager would."""
        self.primary.shut_down()

    def fall_back(self) -> None:
        """Let the primary go on without its standby."""
        self.set_synchronous(False)
        wait_until(lambda: not self.waiting())

    def demote(self) -> None:
        """Give the primary the settings of a standby. It still answers queries."""
        raise NotImplementedError

    def promote(self) -> None:
        """Make the standby the primary, with all that it has received. It is not synchronous."""
        raise NotImplementedError

    def fail_over(self) -> None:
        self.primary.kill()
        self.promote()

    def switch_over(self) -> None:
        """Exchange the roles, in the order of steps that docs/reference/database-support.md gives."""
        raise NotImplementedError

    def _let_commits_finish(self) -> None:
        self.resume()
        self.heal()
        wait_until(lambda: not self.waiting())


class _CopiedPostgres(Postgres):
    def _create(self) -> None:
        self._hand_over_directory()
        _copy(_template(Postgres), self)


class _PostgresStandby(_CopiedPostgres):
    def _create(self) -> None:
        super()._create()
        (self.directory / "data/standby.signal").touch()

    def _command(self) -> list[str]:
        return [*super()._command(), "-c", "wal_retrieve_retry_interval=50ms"]  # five seconds by default


class PostgresPair(Pair):
    program = Postgres.program

    def __init__(self, stack: ExitStack) -> None:
        self.primary = _CopiedPostgres()
        stack.callback(self.primary.stop)
        self.standby = _PostgresStandby()
        stack.callback(self.standby.stop)
        self.heal()
        self.set_synchronous(True)

    def catch_up(self) -> None:
        [(end,)] = self.primary.execute(
            "SELECT CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn()"
            " ELSE pg_current_wal_flush_lsn() END"
        )
        wait_until(lambda: self.standby.execute(f"SELECT pg_last_wal_replay_lsn() >= '{end}'") == [(True,)])

    def lag(self) -> None:
        administer(self.standby, "SELECT pg_wal_replay_pause()")

    def resume(self) -> None:
        administer(self.standby, "SELECT pg_wal_replay_resume()")

    def cut(self) -> None:
        self._set(self.standby, "primary_conninfo", "")
        # A standby that lags would ignore the setting until it has lost its connection.
        wait_until(
            lambda: not self.primary.execute("SELECT pg_terminate_backend(pid) FROM pg_stat_replication")
        )

    def heal(self) -> None:
        self._set(self.standby, "primary_conninfo", self.primary.url)

    def waiting(self) -> list[int]:
        rows = self.primary.execute("SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'")
        return [pid for (pid,) in rows]

    def set_synchronous(self, is_on: bool) -> None:
        self._set(self.primary, "synchronous_standby_names", "*" if is_on else "")
        # The checkpointer publishes this setting, before it begins the second of these at the latest.
        administer(self.primary, "CHECKPOINT", "CHECKPOINT")

    def kill_queries(self) -> None:
        administer(self.primary, *(f"SELECT pg_cancel_backend({pid})" for pid in self.waiting()))

    def kill_connections(self) -> None:
        administer(self.primary, *(f"SELECT pg_terminate_backend({pid})" for pid in self.waiting()))

    def shut_down(self) -> None:
        self.primary.shut_down(signal.SIGINT)  # the fast mode, which does not wait for clients

    def demote(self) -> None:
        self.shut_down()
        (self.primary.directory / "data/standby.signal").touch()
        self.primary.start()

    def promote(self) -> None:
        self.primary, self.standby = self.standby, self.primary
        assert self.primary.execute(f"SELECT pg_promote(true, {START_S_MAX})") == [(True,)]

    def switch_over(self) -> None:
        self._let_commits_finish()
        self.demote()
        self.catch_up()
        self._set(self.standby, "synchronous_standby_names", "*")
        self.promote()
        self.heal()

    def _set(self, server: Postgres, name: str, value: str) -> None:
        administer(server, f"ALTER SYSTEM SET {name} = '{value}'", "SELECT pg_reload_conf()")
        wait_until(lambda: server.execute(f"SHOW {name}") == [(value,)])


_NO_SUCH_SESSION: Final = 1094
_SHOP: Final = ("CREATE USER shop@localhost", "GRANT ALL ON shop.* TO shop@localhost")


def _replication_options(port: int) -> list[str]:
    """Replication needs TCP, so these servers also listen on loopback."""
    return ["--skip-networking=OFF", "--bind-address=127.0.0.1", f"--port={port}", f"--server-id={port}"]


class _SmallMysql(Mysql):
    def _command(self) -> list[str]:
        return [*super()._command(), "--innodb-redo-log-capacity=16M"]


class _SemiSyncMysql(_SmallMysql):
    def _create(self) -> None:
        self.port = free_port()
        xa = "GRANT XA_RECOVER_ADMIN ON *.* TO shop@localhost"
        _copy(_template(_SmallMysql, *_SHOP, xa, "RESET BINARY LOGS AND GTIDS"), self)
        (self.directory / "data/auto.cnf").unlink()  # the server's UUID

    def _command(self) -> list[str]:
        return [
            *super()._command(),
            *_replication_options(self.port),
            *("--gtid-mode=ON", "--enforce-gtid-consistency"),
            "--plugin-load=semisync_source.so;semisync_replica.so",
            *("--rpl-semi-sync-replica-enabled", "--rpl-semi-sync-source-timeout=4294967295"),
        ]


class _SemiSyncMariadb(MariadbWithPrivileges):
    def _create(self) -> None:
        self.port = free_port()
        _copy(_template(MariadbWithPrivileges, *_SHOP), self)

    def _command(self) -> list[str]:
        return [
            *super()._command(),
            *_replication_options(self.port),
            *("--log-bin=binlog", "--log-slave-updates", "--binlog-format=ROW"),
            *("--rpl-semi-sync-slave-enabled", "--rpl-semi-sync-master-timeout=4294967295"),
            "--rpl-semi-sync-master-wait-point=AFTER_SYNC",
        ]


class _SemiSyncPair(Pair):
    """MySQL or MariaDB. A service connects as `shop`, who has only the privileges that the manual names."""

    _kind: ClassVar[type[Server]]
    _semi_sync: ClassVar[str]
    _read_only: ClassVar[str]

    def __init__(self, stack: ExitStack) -> None:
        self.primary = self._kind()
        stack.callback(self.primary.stop)
        self.standby = self._kind()
        stack.callback(self.standby.stop)
        self._follow()

    def connect_to(self, server: Any) -> Any:
        import pymysql

        connection = pymysql.connect(user="shop", database="shop", ssl_disabled=True, defer_connect=True)
        with socket.socket(socket.AF_UNIX) as opened:  # PyMySQL would leave it open if the server is down
            opened.connect(server.socket)
            connection.connect(opened.dup())
        return connection

    def lag(self) -> None:
        administer(self.standby, "STOP REPLICA SQL_THREAD")

    def resume(self) -> None:
        administer(self.standby, "START REPLICA SQL_THREAD")

    def cut(self) -> None:
        administer(self.standby, "STOP REPLICA IO_THREAD")

    def heal(self) -> None:
        administer(self.standby, "START REPLICA IO_THREAD")

    def waiting(self) -> list[int]:
        """Only the first commit of a group waits for the replica. The others wait for that one."""
        return self._sessions("info RLIKE '^COMMIT|XA (PREPARE|COMMIT|ROLLBACK)'")

    def set_synchronous(self, is_on: bool) -> None:
        administer(self.primary, f"SET GLOBAL {self._semi_sync} = {int(is_on)}")

    def kill_queries(self) -> None:
        self._kill("QUERY")

    def kill_connections(self) -> None:
        self._kill("CONNECTION")

    def demote(self) -> None:
        """Becoming read-only waits for the commits in progress, until semi-sync is turned off."""
        with ThreadPoolExecutor(1) as thread:
            read_only = thread.submit(administer, self.primary, f"SET GLOBAL {self._read_only} = ON")
            is_blocked = partial(self._sessions, "info LIKE 'SET GLOBAL%' AND state LIKE 'Waiting for%lock'")
            wait_until(lambda: read_only.done() or is_blocked())
            self.set_synchronous(False)
            read_only.result()

    def promote(self) -> None:
        self._apply_relay_log()
        self.primary, self.standby = self.standby, self.primary
        administer(self.primary, "STOP REPLICA", "RESET REPLICA ALL", "SET GLOBAL read_only = OFF")

    def switch_over(self) -> None:
        """Connections to the former primary stay open."""
        self._let_commits_finish()
        administer(self.primary, f"SET GLOBAL {self._read_only} = ON")
        self.catch_up()
        self.set_synchronous(False)
        administer(self.standby, f"SET GLOBAL {self._semi_sync} = ON")
        self.promote()
        self._follow()

    def _follow(self) -> None:
        self.set_synchronous(True)
        administer(
            self.standby, f"SET GLOBAL {self._read_only} = ON", *self._change_source(), "START REPLICA"
        )

    def _kill(self, what: str) -> None:
        from pymysql import OperationalError

        for session in self.waiting():
            try:
                administer(self.primary, f"KILL {what} {session}")
            except OperationalError as error:
                if error.args[0] != _NO_SUCH_SESSION:  # it has ended with the first of its group
                    raise

    def _sessions(self, condition: str) -> list[int]:
        query = f"SELECT id FROM information_schema.processlist WHERE id <> connection_id() AND {condition}"  # noqa: S608
        return [session for (session,) in self.primary.execute(query)]

    def _change_source(self) -> list[str]:
        raise NotImplementedError

    def _apply_relay_log(self) -> None:
        raise NotImplementedError


class MysqlPair(_SemiSyncPair):
    program = Mysql.program
    _kind = _SemiSyncMysql
    _semi_sync = "rpl_semi_sync_source_enabled"
    _read_only = "super_read_only"

    def catch_up(self) -> None:
        self._wait_for(self.primary.execute("SELECT @@gtid_executed")[0][0])

    def _change_source(self) -> list[str]:
        return [
            f"CHANGE REPLICATION SOURCE TO SOURCE_HOST = '127.0.0.1', SOURCE_PORT = {self.primary.port},"
            " SOURCE_USER = 'root', SOURCE_AUTO_POSITION = 1, GET_SOURCE_PUBLIC_KEY = 1"
        ]

    def _apply_relay_log(self) -> None:
        self.resume()
        self.cut()
        received = "SELECT received_transaction_set FROM performance_schema.replication_connection_status"
        self._wait_for(self.standby.execute(received)[0][0])

    def _wait_for(self, gtids: str) -> None:
        assert self.standby.execute(f"SELECT WAIT_FOR_EXECUTED_GTID_SET('{gtids}', {START_S_MAX})") == [(0,)]


class MariadbPair(_SemiSyncPair):
    program = MariadbWithPrivileges.program
    _kind = _SemiSyncMariadb
    _semi_sync = "rpl_semi_sync_master_enabled"
    _read_only = "read_only"

    def catch_up(self) -> None:
        self._wait_for(self.primary.execute("SELECT @@gtid_binlog_pos")[0][0])

    def lag(self) -> None:
        """Do nothing: with GTIDs, MariaDB discards its relay log once both threads have been stopped."""

    def _change_source(self) -> list[str]:
        return [
            "SET GLOBAL gtid_slave_pos = @@gtid_binlog_pos",
            f"CHANGE MASTER TO MASTER_HOST = '127.0.0.1', MASTER_PORT = {self.primary.port},"
            " MASTER_USER = 'root', MASTER_USE_GTID = slave_pos",
        ]

    def _apply_relay_log(self) -> None:
        from pymysql.cursors import DictCursor

        self.cut()
        with closing(self.standby.connect()) as connection, connection.cursor(DictCursor) as cursor:
            cursor.execute("SHOW REPLICA STATUS")
            self._wait_for(cursor.fetchone()["Gtid_IO_Pos"])

    def _wait_for(self, gtids: str) -> None:
        assert self.standby.execute(f"SELECT MASTER_GTID_WAIT('{gtids}', {START_S_MAX})") == [(0,)]
