"""A real database behind SQLAlchemy, whose statements take virtual time and meet the faults of the seed."""

import sqlite3
import time

import psycopg
from sqlalchemy import QueuePool, create_engine
from sqlalchemy.orm import sessionmaker

from quorumlog.databases.base import LOCK_TIMEOUT_S


class Client:
    """The connections of one process. Once that has crashed, none of their statements arrives."""

    def __init__(self, faults, name, connect, *, is_reliable=False):
        self.has_crashed = False
        self._faults, self._name, self._is_reliable = faults, name, is_reliable
        self._is_sqlite = connect.func is sqlite3.connect
        url = "sqlite://" if self._is_sqlite else "postgresql+psycopg://"
        self.engine = create_engine(url, creator=connect, poolclass=QueuePool, pool_size=0)
        self.engine.connect().close()
        dialect = self.engine.dialect
        dialect.do_execute, dialect.do_commit = self._execute, self._commit
        self.sessions = sessionmaker(self.engine)

    def connect(self):
        self._meet_faults(0.05)
        return self.sessions()

    def _execute(self, cursor, statement, parameters, context):
        time.sleep(self._faults.delay_s(self._name, 0.0002))
        until = time.monotonic() + LOCK_TIMEOUT_S
        while True:
            self._meet_faults(0 if "SAVEPOINT" in statement else 0.004)
            try:  # no statement really waits for a lock, since its holder could not run meanwhile
                return cursor.execute(statement, parameters or ())
            except psycopg.errors.LockNotAvailable:
                self._faults.is_calm = False  # on a busy machine, it may even have been the server's own lock
                time.sleep(0.3)
                raise
            except sqlite3.OperationalError as error:
                if error.sqlite_errorname != "SQLITE_BUSY" or time.monotonic() > until:
                    raise
            time.sleep(self._faults.random.uniform(0.001, 0.05))

    def _commit(self, connection):
        time.sleep(self._faults.delay_s(self._name, 0.001))
        self._meet_faults(0.02)
        connection.commit()
        self._meet_faults(0.02)  # the answer is lost

    def _meet_faults(self, probability):
        is_cut = self._name in self._faults.down or self._faults.strike("database", probability)
        if self.has_crashed or (is_cut and not self._is_reliable):
            if not self._is_sqlite:
                raise psycopg.errors.AdminShutdown("terminating connection due to administrator command")
            error = sqlite3.OperationalError("database is locked")
            error.sqlite_errorname = "SQLITE_BUSY"
            raise error
