"""PostgreSQL, directly and behind pgbouncer."""

import shutil
import subprocess
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

from tests.support.servers.database import Server
from tests.support.servers.process import IS_ROOT, find


class Postgres(Server):
    program = find("postgres")

    @classmethod
    def connection(cls, directory: Path | str) -> Callable[[], Any]:
        from psycopg import connect

        return lambda: connect(f"postgresql://test@/postgres?host={directory}")

    def connecting_with(self, cursor_class: Callable[[type[Any]], type[Any]]) -> Callable[[], Any]:
        from psycopg import Cursor, connect

        return lambda: connect(self.url, cursor_factory=cursor_class(Cursor))

    @property
    def socket(self) -> str:
        return f"{self.directory}/.s.PGSQL.5432"

    @property
    def url(self) -> str:
        return f"postgresql://test@/postgres?host={self.directory}"

    def prepared(self) -> list[str]:
        return [gid for (gid,) in self.execute("SELECT gid FROM pg_prepared_xacts")]

    def end_all(self) -> None:
        from psycopg.sql import SQL

        with closing(self.connect()) as connection:
            connection.autocommit = True
            for name in self.prepared():
                connection.execute(SQL("ROLLBACK PREPARED {}").format(name))

    def _options(self) -> dict[str, Any]:
        """PostgreSQL refuses to run as root."""
        return {"user": "nobody", "group": "nogroup", "extra_groups": []} if IS_ROOT else {}

    def _hand_over_directory(self) -> None:
        if user := self._options():
            shutil.chown(self.directory, user["user"], user["group"])

    def _create(self) -> None:
        self._hand_over_directory()
        initdb = [str(find("initdb")), "-D", f"{self.directory}/data", "-U", "test"]
        subprocess.run(
            [*initdb, "-A", "trust", "--no-sync"], check=True, capture_output=True, **self._options()
        )

    def _command(self) -> list[str]:
        settings = ("listen_addresses=", "max_prepared_transactions=50", "fsync=off")
        options = [part for setting in settings for part in ("-c", setting)]
        return [str(self.program), "-D", f"{self.directory}/data", "-k", str(self.directory), *options]


class Pgbouncer(Postgres):
    """pgbouncer in transaction mode, in front of its own PostgreSQL, which is `behind`.

    Consecutive transactions of a client get different server
    connections whenever the pool has several, so code that relies on the state of a session fails early.
    It admits the users `test` and `shopper`, which a test may create.
    """

    program = Postgres.program and find("pgbouncer")

    def __init__(self) -> None:
        self.behind = Postgres()
        super().__init__()
        with closing(self.connect()) as first, closing(self.connect()) as second:
            for connection in (first, second):  # two open transactions put two connections into the pool
                connection.execute("SELECT 1")
            first.commit()
            second.commit()

    def stop(self) -> None:
        super().stop()
        self.behind.stop()

    def _create(self) -> None:
        self._hand_over_directory()
        configure_pgbouncer(self.directory, self.behind.directory)

    def _command(self) -> list[str]:
        return [str(self.program), f"{self.directory}/pgbouncer.ini"]


def configure_pgbouncer(directory: Path, behind: Path, *settings: str) -> None:
    """Write its files into `directory`. `behind` is the directory of the PostgreSQL server."""
    (directory / "users").write_text('"test" ""\n"shopper" ""\n')
    (directory / "pgbouncer.ini").write_text(
        f"[databases]\n* = host={behind}\n"
        f"[pgbouncer]\nlisten_addr =\nlisten_port = 5432\nunix_socket_dir = {directory}\n"
        f"auth_type = trust\nauth_file = {directory}/users\nadmin_users = test\n"
        "pool_mode = transaction\nserver_round_robin = 1\n" + "".join(f"{line}\n" for line in settings)
    )
