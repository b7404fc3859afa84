"""The shop's unit tests: an order that is paid, and one that is refused. Run `pytest test_shop.py`."""

import account
import pytest
import shop

from quorumlog import RolledBack
from quorumlog.testing import run_once


def fresh() -> None:
    for service in shop, account:
        service.DATABASE.unlink(missing_ok=True)
        service.create_tables()


def buy(yuan: int) -> None:
    shop.app.test_client().post(f"/buy/ann/{yuan}")


SERVICES = {shop.ACCOUNT: account.app, "kafka://orders": shop.add_points}
SHOP = {"fresh": fresh, "services": SERVICES, "outbox": shop.connect}


def test_an_order_is_paid_and_consumed() -> None:
    assert run_once(shop.checkout, start=lambda: buy(6), **SHOP) == "paid"
    assert account.connect().execute("SELECT yuan FROM wallets").fetchall() == [(4,)]
    assert shop.connect().execute("SELECT * FROM points").fetchall() == [("ann", 6)]


def test_an_order_is_refused_and_undone() -> None:
    with pytest.raises(RolledBack, match="not enough money"):
        run_once(shop.checkout, start=lambda: buy(100), **SHOP)
    assert shop.connect().execute("SELECT state FROM orders").fetchall() == [("cancelled",)]
    assert shop.connect().execute("SELECT * FROM points").fetchall() == []
