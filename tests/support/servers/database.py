"""What tests do with any database server."""

import socket
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

from tests.support.servers.process import Process


class Server(Process):
    """A database server."""

    @property
    def socket(self) -> str:
        raise NotImplementedError

    @classmethod
    def connection(cls, directory: Path | str) -> Callable[[], Any]:
        """Return a function that opens a connection to the server with its files in this directory."""
        raise NotImplementedError

    @property
    def connect(self) -> Callable[[], Any]:
        return self.connection(self.directory)

    def connecting_with(self, cursor_class: Callable[[type[Any]], type[Any]]) -> Callable[[], Any]:
        """Return a function that opens a connection whose cursors are of another class, made from the usual
        one."""
        raise NotImplementedError

    def execute(self, sql: str) -> list[tuple[Any, ...]]:
        """Run a statement on its own, and return its rows."""
        with closing(self.connect()) as connection, closing(connection.cursor()) as cursor:
            cursor.execute(sql)
            rows = list(cursor.fetchall()) if cursor.description else []
            connection.commit()
            return rows

    def prepared(self) -> list[str]:
        """Return the names of the prepared transactions."""
        raise NotImplementedError

    def end_all(self) -> None:
        """Roll back all prepared transactions."""
        raise NotImplementedError

    def _probe(self) -> None:
        with socket.socket(socket.AF_UNIX) as probe:  # PyMySQL leaves its socket open if this fails
            probe.connect(self.socket)
        self.connect().close()
