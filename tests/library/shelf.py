"""A shelf with ten apples, which customers reserve through a participant without code."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

from quorumlog import reservations
from quorumlog.reservations import Column
from quorumlog.responses import answer_reservation

APPLES = Column("shelf", key="item", column="free", reserved_s=600)


class Shelf:
    """Each call opens its own connection, as a service does."""

    def __init__(self, connect: Any) -> None:
        self.connect = connect
        self.change(
            "DROP TABLE IF EXISTS dtm_barrier",
            "DROP TABLE IF EXISTS quorumlog_reservations",
            "DROP TABLE IF EXISTS shelf",
            "CREATE TABLE shelf (item VARCHAR(20) PRIMARY KEY, free INTEGER NOT NULL)",
            "INSERT INTO shelf VALUES ('apple', 10)",
        )
        reservations.create_table(connect)

    def call(
        self,
        op: str,
        amount: Any = 4,
        *,
        gid: str = "g",
        kind: str = "tcc",
        name: Any = "ann",
        key: Any = "apple",
    ) -> str:
        """Make a call and return its answer, or why it is refused."""
        query = {"gid": gid, "trans_type": kind, "branch_id": "01", "op": op, "phase2_url": "http://a/"}
        payload = {"key": key, "amount": amount, "reservation": name}
        response: Any = answer_reservation(self.connect, APPLES, query, json.dumps(payload).encode())
        content = json.loads(response.body)
        return f"no: {content['message']}" if response.status == 409 else f"{response.status} {content}"

    def expire(self) -> None:
        """Let the time of all reservations pass that have one."""
        self.change("UPDATE quorumlog_reservations SET expires_unix_s = 1 WHERE expires_unix_s > 0")

    def rush(self) -> list[str]:
        """Eight customers want two apples each, at once. Four reservations have expired before."""
        for number in range(4):
            self.call("reserve", 2, name=f"old-{number}")
        self.expire()
        with ThreadPoolExecutor(8) as threads:
            return [*threads.map(lambda number: self.call("try", 2, gid=f"g{number}", name=""), range(8))]

    def free(self) -> int:
        return self._select("SELECT free FROM shelf")

    def reserved(self) -> int:
        return self._select("SELECT COALESCE(SUM(amount), 0) FROM quorumlog_reservations")

    def change(self, *statements: str) -> None:
        with closing(self.connect()) as connection:
            cursor = connection.cursor()
            for statement in statements:
                cursor.execute(statement)
            connection.commit()

    def _select(self, sql: str) -> int:
        with closing(self.connect()) as connection:
            cursor = connection.cursor()
            cursor.execute(sql)
            return int(cursor.fetchone()[0])
