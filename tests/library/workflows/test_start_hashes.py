"""The canonical hash of a start, which tombstones and barriers have stored, stays the same."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from zoneinfo import ZoneInfo

import pytest

from quorumlog.workflows.serialization.arguments import encode_arguments, hashes_of_start


@dataclass
class Bill:
    total: Decimal
    due: datetime
    currency: str = "EUR"


async def bill(run, one: Bill): ...


@pytest.mark.parametrize("zone", [UTC, timezone(timedelta(hours=8)), ZoneInfo("Europe/Berlin")], ids=str)
def test_the_hash_of_release_0_13_0_holds_in_every_zone(zone):
    due = datetime(2026, 3, 1, 10, tzinfo=UTC).astimezone(zone)
    hashes = hashes_of_start("g", "bill", bill, encode_arguments(bill, [Bill(Decimal("3.00"), due)], {}))
    assert hashes["canonical_hash"] == "c33dde63034f4c0e145c7b895a21ee49"
    assert hashes["canonical_payload_digest"] == "b368176a"
