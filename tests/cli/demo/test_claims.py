"""`demo partition` fails if anything that it says about the transactions is untrue."""

import pytest

from quorumlog_cli.demo.bank import ACCOUNTS, BALANCE, TOTAL, Transfer, judge_books, judge_cut
from quorumlog_cli.demo.orders import judge_orders

SOURCE, TARGET, *_ = ACCOUNTS


def transfer(applied, node="n1", begin_s=2.0, end_s=3.0):
    return Transfer("booked", node, SOURCE, TARGET, 5, begin_s, end_s, applied)


def books(bookings, *, moved=None):
    moved = 5 * bookings if moved is None else moved
    changed = {SOURCE: BALANCE - moved, TARGET: BALANCE + moved, "booked": bookings}
    return dict.fromkeys(ACCOUNTS, BALANCE) | changed


@pytest.mark.parametrize(("applied", "allowed"), [("yes", {1}), ("no", {0}), ("unknown", {0, 1})])
def test_a_transfer_is_booked_as_its_client_was_told(applied, allowed):
    assert {n for n in range(3) if judge_books([transfer(applied)], [TOTAL], books(n)).holds} == allowed


def test_the_total_and_the_balances_must_be_right():
    done = [transfer("yes")]
    assert not judge_books(done, [TOTAL, TOTAL - 5], books(1)).holds
    assert not judge_books(done, [TOTAL], books(1) | {TARGET: BALANCE}).holds
    assert not judge_books(done, [TOTAL], books(1, moved=0)).holds


def test_only_the_majority_may_confirm_during_the_cut():
    def holds(*transfers):
        return judge_cut(transfers, ["n1"], (1.0, 5.0)).holds

    refused, majority = transfer("no"), transfer("yes", "n3")
    assert holds(refused, majority, transfer("yes", begin_s=0.5), transfer("yes", end_s=5.5))
    assert not holds(refused, majority, transfer("yes"))
    assert not holds(refused) and not holds(majority), "both sides must have been tried"


@pytest.mark.parametrize(
    ("status", "effects", "holds"),
    [
        ("succeed", "reserve pay", True),
        ("failed", "reserve release", True),
        ("succeed", "reserve pay pay", False),
        ("succeed", "reserve", False),
        ("failed", "reserve", False),
        ("failed", "reserve pay release", False),
        ("submitted", "reserve pay", False),
        ("lost", "", False),
    ],
)
def test_an_order_ends_once(status, effects, holds):
    assert judge_orders({"order": status}, {"order": effects.split()}).holds == holds
