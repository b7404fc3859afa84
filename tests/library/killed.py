"""Kills a participant at each statement of a call.

    python -m tests.library.killed DATABASE

The process dies before the first statement, then before the second, and so on, until a call finishes. For
each death, this program prints the statement, the balance, the number of rows of the barrier, the result
of the retry, and the balance after it.
"""

import os
import signal
import sqlite3
import sys
from functools import partial
from itertools import count

from tests.library.bank import Bank


def connect_and_die(path: str, statement: int, told: int) -> sqlite3.Connection:
    """Return a connection that kills this process instead of executing the statement with this number.
    Before that, it writes the statement to the file `told`."""
    numbers = count(1)

    def trace(sql: str) -> None:
        if next(numbers) == statement:
            os.write(told, sql.encode())
            os.kill(os.getpid(), signal.SIGKILL)

    connection = sqlite3.connect(path)
    connection.set_trace_callback(trace)
    return connection


def main(path: str) -> None:
    for statement in count(1):
        bank = Bank(partial(sqlite3.connect, path))
        reader, writer = os.pipe()
        child = os.fork()
        if child == 0:
            bank.connect = partial(connect_and_die, path, statement, writer)
            bank.call("action")
            os._exit(0)
        os.close(writer)
        was_killed = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGKILL
        with open(reader, encoding="utf-8") as told:
            sql = told.read() if was_killed else "-"
        found = f"{bank.balance()} {len(bank.rows())}"
        print(sql.split()[0], found, bank.call("action"), bank.balance())
        if not was_killed:
            return


if __name__ == "__main__":
    main(sys.argv[1])
