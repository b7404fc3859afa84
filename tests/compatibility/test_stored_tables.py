"""A `Consumer` finishes the tables that consumers of earlier releases left when they were killed."""

from functools import partial
from pathlib import Path

import pytest

from tests.compatibility.nodes import PARTICIPANT_PORT
from tests.compatibility.scenarios import CONSUMER, CONSUMER_BATCH, CONSUMER_REVERSING, Scenario
from tests.library.outbox.account import Account
from tests.library.outbox.kafka_broker import mock
from tests.support.outbox_producer import connect_fast, until
from tests.support.servers.kafka import MockKafka

__all__ = ["mock"]


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_ports")
@pytest.mark.parametrize(
    ("scenario", "form"),
    [
        *((each, form) for each in (CONSUMER, CONSUMER_REVERSING) for form in ("function", "participant")),
        *((CONSUMER_BATCH, form) for form in ("function", "sharing")),
    ],
    ids=lambda each: f"{each.name}-{each.releases[0]}" if isinstance(each, Scenario) else each,
)
async def test_each_message_takes_effect_once_and_in_order(
    scenario: Scenario, form: str, mock: MockKafka, tmp_path: Path
) -> None:
    account = Account(partial(connect_fast, tmp_path / "account.db"))
    expected = scenario.unpack(scenario.releases[0], tmp_path)  # it replaces the database
    account.execute("UPDATE quorumlog_outbox SET due_unix_ms = 0 WHERE is_open = 1")  # the leases expire
    options = {"function": None if form == "participant" else account.pay, "kafka": mock.settings}
    options |= {"share_transactions": True} if form == "sharing" else {}
    async with (
        account.serve(PARTICIPANT_PORT),
        account.consumer("kafka://orders", reverses=bool(expected["reversed"]), **options),
    ):
        await until(account.is_done)
    paid = [number for (number,) in account.select("SELECT number FROM paid ORDER BY rowid")]
    assert [[number for number in paid if number in key] for key in expected["paid"]] == expected["paid"]
    assert len(paid) == sum(map(len, expected["paid"]))
    assert {number: each.cause for number, each in account.reversals.items()} == dict(expected["reversed"])
