"""Tests a workflow that is started through the outbox, against crashes of its relay and of its worker."""

import sqlite3
from contextlib import closing
from pathlib import Path

from quorumlog import Run, SyncWorkflowClient, Workflows, outbox
from quorumlog.testing import Outcome, everywhere

flows, shop = Workflows("shop"), SyncWorkflowClient("shop")


@flows.workflow
async def order(run: Run, count: int) -> str:
    return f"{count} {await run.receive('item')}"


def test_the_order_arrives(tmp_path: Path) -> None:
    def connect() -> sqlite3.Connection:
        return sqlite3.connect(tmp_path / "shop.db")

    def fresh() -> None:
        (tmp_path / "shop.db").unlink(missing_ok=True)
        outbox.create_table(connect)

    def place_order() -> None:
        with closing(connect()) as db, db:
            shop.start_in_transaction(db, order, "order-1", 3)
            shop.send_message_in_transaction(db, "order-1", "item", "apples")

    def check(outcome: Outcome) -> None:
        assert outcome.result == "3 apples"
        assert not outbox.status(connect).stuck

    everywhere(order, outbox=connect, start=place_order, fresh=fresh, check=check)
