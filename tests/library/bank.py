"""A participant with one account. An action takes 30 from it, and a compensation returns them."""

from collections.abc import Callable
from contextlib import closing
from typing import Any

from quorumlog import Barrier, Refused, create_table

START = 100
AMOUNTS = {"action": -30, "compensate": 30, "try": -30, "cancel": 30, "confirm": 0, "msg": -30}


class Bank:
    """A bank. All calls are for the same branch, and each opens its own connection, as a service does."""

    def __init__(self, connect: Callable[[], Any]) -> None:
        self.connect = connect
        self.runs = 0
        """How often the work ran. The work also returns this number."""
        with closing(connect()) as connection:
            cursor = connection.cursor()
            for table in ("account", "dtm_barrier"):
                cursor.execute(f"DROP TABLE IF EXISTS {table}")
            cursor.execute("CREATE TABLE account (balance INTEGER NOT NULL)")
            cursor.execute(f"INSERT INTO account VALUES ({START})")  # noqa: S608
            connection.commit()
            create_table(connection)

    def call(self, op: str, how: str = "works", *, kind: str = "saga", gid: str = "g") -> str:
        """Make a call and return its result. `how`: what the work does if it runs."""

        def work(cursor: Any) -> int:
            self.runs += 1
            cursor.execute(f"UPDATE account SET balance = balance + {AMOUNTS[op]}")  # noqa: S608
            if how == "refuses":
                raise Refused(str(self.runs))
            if how == "fails":
                raise ZeroDivisionError
            return self.runs

        with closing(self.connect()) as connection:
            try:
                return (
                    f"answers {Barrier(gid, kind, '00' if op == 'msg' else '01', op).call(connection, work)}"
                )
            except Refused as refusal:
                return f"no: {refusal}"
            except ZeroDivisionError:
                return "fails"

    def was_committed(self) -> bool:
        with closing(self.connect()) as connection:
            return Barrier("g", "msg", "00", "msg").was_committed(connection)

    def balance(self) -> int:
        return self._select("SELECT balance FROM account")[0][0]

    def rows(self) -> set[str]:
        """Return the recorded operations. Those that did not run have the reason in brackets."""
        rows = self._select("SELECT op, reason FROM dtm_barrier")
        return {op if op == reason else f"{op}({reason})" for op, reason in rows}

    def _select(self, sql: str) -> list[Any]:
        with closing(self.connect()) as connection:
            cursor = connection.cursor()
            cursor.execute(sql)
            return list(cursor.fetchall())
