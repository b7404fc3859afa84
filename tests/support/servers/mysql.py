"""MariaDB and MySQL 8. Each has the database `shop`, and the user `root` without a password."""

import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

from tests.support.servers.database import Server
from tests.support.servers.process import IS_ROOT, find


class MysqlFamily(Server):
    @classmethod
    def connection(cls, directory: Path | str) -> Callable[[], Any]:
        import pymysql

        # Without `ssl_disabled`, it loads certificates, which takes 0.1 s.
        options = {"unix_socket": f"{directory}/socket", "user": "root", "ssl_disabled": True}
        return lambda: pymysql.connect(database="shop", **options)

    def connecting_with(self, cursor_class: Callable[[type[Any]], type[Any]]) -> Callable[[], Any]:
        from pymysql.cursors import Cursor

        def connect() -> Any:
            connection = self.connect()
            connection.cursorclass = cursor_class(Cursor)
            return connection

        return connect

    @property
    def socket(self) -> str:
        return f"{self.directory}/socket"

    def prepared(self) -> list[str]:
        return [name.decode(errors="replace") for name, _, _ in self._xids()]

    def end_all(self) -> None:
        with closing(self.connect()) as connection, connection.cursor() as cursor:
            connection.autocommit(True)
            for name, qualifier, format_id in self._xids():
                cursor.execute(f"XA ROLLBACK X'{name.hex()}', X'{qualifier.hex()}', {format_id}")

    def _xids(self) -> Iterator[tuple[bytes, bytes, int]]:
        for format_id, size, _, data in self.execute("XA RECOVER /*!50705 CONVERT XID */"):
            both = bytes.fromhex(data[2:]) if isinstance(data, str) else data
            yield both[:size], both[size:], format_id

    def _command(self) -> list[str]:
        options = ["--no-defaults", "--skip-networking", f"--socket={self.socket}"]
        options += [f"--datadir={self.directory}/data", *(["--user=root"] if IS_ROOT else [])]
        # At its start, a server deletes all temporary tables in this directory, also those of other servers.
        return [str(self.program), *options, f"--tmpdir={self.directory}"]


class Mariadb(MysqlFamily):
    program = find("mariadbd")

    def __init__(self) -> None:
        super().__init__()
        self.shut_down()  # until its first graceful end, new files may be incomplete and not survive a crash
        self.start()

    def _create(self) -> None:
        (self.directory / "data/shop").mkdir(parents=True)  # an empty database

    def _command(self) -> list[str]:
        # Without privileges, it needs no tables of its own, and starts at once.
        return [*super()._command(), "--skip-grant-tables"]


class MariadbWithPrivileges(MysqlFamily):
    program = Mariadb.program

    def _create(self) -> None:
        """Do what `mariadb-install-db` does. That needs programs which the server's package lacks."""
        (self.directory / "data").mkdir()
        share = Path(str(self.program)).resolve().parents[1] / "share"
        files = [next(share.glob(f"m*/m*_system_tables{part}.sql")) for part in ("", "_data")]
        script = b"CREATE DATABASE shop;\nCREATE DATABASE mysql;\nUSE mysql;\n"
        script += b"".join(file.read_bytes() for file in files)
        subprocess.run([*self._command(), "--bootstrap"], input=script, check=True, capture_output=True)

    def _command(self) -> list[str]:
        return [*super()._command(), "--innodb-log-file-size=8M", "--innodb-flush-log-at-trx-commit=2"]


def _find_mysql() -> str | None:
    """MariaDB also installs a `mysqld`, as a link to `mariadbd`. MySQL's finds its plugins only if it is
    started by its real path."""
    program = find("mysqld")
    return str(path) if program and (path := Path(program).resolve()).name == "mysqld" else None


class Mysql(MysqlFamily):
    """Oracle's MySQL 8 with its default settings, including privileges and the binary log."""

    program = _find_mysql()

    def _create(self) -> None:
        (self.directory / "init.sql").write_text("CREATE DATABASE shop;\n")
        options = ["--initialize-insecure", f"--init-file={self.directory}/init.sql"]
        subprocess.run([*self._command(), *options], check=True, capture_output=True)

    def _command(self) -> list[str]:
        # The logs are written at each commit, but not synced. That is enough to survive `kill`.
        unsynced = ["--innodb-flush-log-at-trx-commit=2", "--sync-binlog=0"]
        return [*super()._command(), "--mysqlx=OFF", *unsynced]


class MysqlWithoutLog(Mysql):
    def _command(self) -> list[str]:
        return [*super()._command(), "--skip-log-bin"]


class MysqlWithFilteredLog(Mysql):
    """Its binary log is on, but records no database that tests use."""

    def _command(self) -> list[str]:
        return [*super()._command(), "--binlog-do-db=reports"]
