"""Kills a service at each statement of a call for a reservation.

    python -m tests.library.killed_reservations DATABASE

For each call, this program prints what was free and reserved after each death, in the order of the
statements, and then after the retry.
"""

import os
import sqlite3
import sys
from functools import partial
from itertools import count

from tests.library.killed import connect_and_die
from tests.library.shelf import Shelf

CALLS = {"reserve": "", "try": "reserve", "confirm": "try", "cancel": "try", "compensate": "action"}
"""Each call, and the one before it."""


def connect(path: str) -> sqlite3.Connection:
    connection = sqlite3.connect(path)
    connection.execute("PRAGMA synchronous = OFF")  # no test simulates a power cut
    return connection


def main(path: str) -> None:
    for call, before in CALLS.items():
        found, repeated = [], set()
        for statement in count(1):
            shelf = Shelf(partial(connect, path))
            if before:
                shelf.call(before)
            child = os.fork()
            if child == 0:
                told = os.open(os.devnull, os.O_WRONLY)
                shelf.connect = partial(connect_and_die, path, statement, told)
                shelf.call(call)
                os._exit(0)
            was_killed = os.waitpid(child, 0)[1] != 0
            found.append(f"{shelf.free()}+{shelf.reserved()}")
            shelf.call(call)
            repeated.add(f"{shelf.free()}+{shelf.reserved()}")
            if not was_killed:
                break
        print(f"{call}: {' '.join(found)}, then {' '.join(repeated)}")


if __name__ == "__main__":
    main(sys.argv[1])
