"""The digests that entries without a fingerprint have. Journals store them, so they never change."""

import uuid
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial

import pytest
from pydantic import BaseModel, SecretStr

from quorumlog.workflows.migrations.digests import digest_of_call


@dataclass
class Payment:
    euros: int
    at: datetime | None = None
    card_token: str = ""


class Login(BaseModel):
    user: str
    pin: SecretStr


def charge(what: object = None, password: object = None) -> None: ...


def digest(*arguments: object, function=charge, gid: str = "1") -> str:
    return digest_of_call(gid, function, arguments).text()


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (90, 100),
        (9.5, 10.5),
        ("apple", "bread"),
        (Decimal(90), Decimal(100)),
        (uuid.UUID(int=1), uuid.UUID(int=2)),
        ("http://shop/a", "http://shop/b"),
        (["a", "b"], ["a", "c"]),
        ({"euros": 90}, {"euros": 100}),
        (Payment(90), Payment(100)),
        (Login(user="ann", pin="1"), Login(user="bob", pin="1")),
    ],
)
def test_other_values_have_another_digest(first, second) -> None:
    assert digest(first) != digest(second)
    assert digest(function=partial(charge, first)) != digest(function=partial(charge, second))
    assert digest(function=lambda: charge(first)) != digest(function=lambda: charge(second))


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (object(), object()),
        ("postgresql://ann:one@a/shop?x=1", "postgresql://bob:two@b/shop"),
        (datetime(2026, 1, 1, tzinfo=UTC), datetime(2027, 1, 1, tzinfo=UTC)),
        ("at 2026-01-01T10:00:00", "at 2027-01-01T11:00:00"),
        (1_800_000_000, 1_800_000_001),
        (1_800_000_000.5, 1_800_000_001.25),
        (1_800_000_000_000, 1_800_000_000_001),
        (812.123456789, 3.987654321),
        (["a", "b"], ["b", "a"]),
        ({"api_key": "one"}, {"api_key": "two"}),
        (Payment(90, datetime(2026, 1, 1, tzinfo=UTC), "one"), Payment(90, None, "two")),
        (Login(user="ann", pin="1"), Login(user="ann", pin="2")),
        ([*range(1_000)], [*range(2_000)]),
    ],
)
def test_connections_times_and_credentials_do_not_count(first, second) -> None:
    assert digest(first) == digest(second)


def test_a_digest_says_nothing_about_a_password_or_about_other_workflows() -> None:
    assert digest(90, "one") == digest(90, "two")
    assert digest(90) != digest(90, gid="2")


def test_any_value_has_a_digest() -> None:
    circle: list = []
    circle.append(circle)
    for value in (circle, float("nan"), float("inf"), 10**5_000, "\ud800", {1: 2, None: 3}):
        assert digest(value).startswith("1:")
