"""Whatever fails, a customer gets a point for each yuan that was paid, and no others."""

import account
import shop
from test_shop import SHOP, buy

from quorumlog.testing import Outcome, everywhere


def check(outcome: Outcome) -> None:
    [left] = account.connect().execute("SELECT yuan FROM wallets").fetchone()
    [points] = shop.connect().execute("SELECT TOTAL(points) FROM points").fetchone()
    assert (left, points) == ((10, 0) if outcome.rolled_back else (4, 6))


def test_points_match_payments() -> None:
    everywhere(shop.checkout, start=lambda: buy(6), check=check, **SHOP)
