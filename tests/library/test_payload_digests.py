"""Which differences between two payloads count."""

import json
from datetime import datetime

import pytest

from coordinator.api.bodies import read_transaction
from coordinator.api.fields import Fields
from coordinator.participants.allowed import parse_participant_url
from quorumlog import Message
from quorumlog._protocol import payload_digests
from quorumlog._protocol.payload_digests import Digests, branch_digests, digests_of
from quorumlog.workflows.serialization.arguments import hashes_of_start, untyped


def digest(payload: object, url: str = "http://shop/pay") -> Digests:
    return digests_of("g", [(url, json.dumps(payload))])


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ({"a": 1, "b": 2}, {"b": 2, "a": 1}),
        ({"euros": 1, "token": "a"}, {"euros": 1, "token": "b"}),
        ([{"user": {"password": "a", "apiKey": 1}}], [{"user": {"password": "b", "apiKey": 2}}]),
        ({"card_pin": 1234, "cvv": "123", "nonce": "a"}, {"card_pin": 4321, "cvv": "321", "nonce": "b"}),
        ("https://ann:a@files/1?sig=a", "https://ann:b@files/1?sig=b"),
        ({"token": 1_800_000_000}, {"token": 1_800_000_001}),
    ],
)
def test_order_and_credentials_do_not_count(first: object, second: object) -> None:
    assert digest(first) == digest(second)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ([1_800_000_000, 1_800_000_001], [1_800_000_001, 1_800_000_000]),
        ("2026-03-01T10:00:00Z", "2026-04-02 11:30:00.5+02:00"),
        ("Sun, 01 Mar 2026 10:00:00 GMT", "Mon, 2 Mar 2026 11:00:07 -0000"),
        ("Sun Mar  1 10:00:00 2026", "2026-03-01 10:00:00.5 +0100 CET"),
        ("20260301T100000Z", "2026/03/01 10:00:07,123"),
        ([1_800_000_000, 1_800_000_000.25], [1_800_000_001, 1_800_000_007.5]),
        ({"at": 1_800_000_000_000, "t": "1800000000"}, {"at": 1_800_000_000_001, "t": "1800000001"}),
    ],
)
def test_timestamps_count_only_for_their_own_digest(first: object, second: object) -> None:
    assert digest(first).payload == digest(second).payload
    assert digest(first).times != digest(second).times


def test_a_timestamp_in_a_url_counts() -> None:
    assert digest(1, "http://a/pay?at=1800000000").times != digest(1, "http://a/pay?at=1800000001").times


def test_the_instant_in_an_argument_counts_in_any_time_zone() -> None:
    def renew(run, period: datetime) -> None: ...

    def of(period: str) -> str:
        return hashes_of_start("g", "renew", renew, json.dumps([[period], {}]))["payload_times"]

    assert of("2027-03-01T00:00:00Z") == of("2027-03-01T01:00:00+01:00") != of("2027-04-01T00:00:00Z")


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (10, 25),
        ({"euros": 10, "token": "a"}, {"euros": 25, "token": "a"}),
        ({"key": "apples", "amount": 3}, {"key": "pears", "amount": 3}),
        ({"shipping": 1}, {"shipping": 2}),
        ("2026-03-01", "2026-04-01"),
        ("Sun, 01 Mar 2026 10:00 for Ann", "Sun, 01 Mar 2026 10:00 for Bob"),
        ("order-1800000000", "order-1800000001"),
        (18_000_000_000, 18_000_000_001),
        ([1, 2], [2, 1]),
        ("\ud800", "\ud801"),
    ],
)
def test_other_values_count(first: object, second: object) -> None:
    assert digest(first) != digest(second)


def test_a_url_counts_without_its_host_and_credentials() -> None:
    assert digest(1, "http://a/pay?to=7&token=a") == digest(1, "https://ann:pw@b:81/pay?token=b&to=7")
    urls = (
        "http://a/pay",
        "http://a/refund",
        "http://a/pay?to=7",
        "http://a/pay?to=8",
        "topic://a",
        "topic://b",
    )
    assert len({digest(1, url) for url in urls}) == len(urls)


def test_text_that_is_not_json_counts_unless_it_names_a_credential() -> None:
    assert branch_digests("g", "euros=10") != branch_digests("g", "euros=25")
    assert branch_digests("g", "password=a") == branch_digests("g", "password=b")
    assert branch_digests("g", "[" * 100_000) != branch_digests("g", "")


def test_the_arguments_of_a_workflow_count_by_their_parameters() -> None:
    def sign_up(run, name: str, password: str = "") -> None: ...

    def of(*args: object, **kwargs: object) -> str:
        return hashes_of_start("g", "sign_up", sign_up, json.dumps([args, kwargs]))["payload_digest"]

    assert of("ann", "a") == of("ann", "b") == of(password="c", name="ann") != of("bob", "a")
    by_name = '[["ann"], {}]'
    assert of("ann") == hashes_of_start("g", "sign_up", untyped, by_name)["payload_digest"]
    assert of("ann") == digests_of("g", [("sign_up", by_name)]).payload  # as the coordinator computes it


def test_digests_never_change() -> None:
    """Barriers keep them for months."""
    payload = {"euros": 2.5, "to": ["é", None], "token": "a", "at": 1_800_000_000, "url": "http://a/b?c=d"}
    assert digest(payload, "http://a/pay?to=7") == ("97db9838", "867db9b3")
    assert branch_digests("g", "{}") == ("b7d765f5", "")


def test_a_name_is_tested_once_and_the_cache_is_bounded(monkeypatch) -> None:
    tested: list[str] = []
    monkeypatch.setattr(payload_digests, "_included_names", cache := set())
    monkeypatch.setattr(payload_digests, "is_excluded", tested.append)
    digest([{"sku": number} for number in range(100)])
    assert tested == ["sku"]
    digest([dict.fromkeys(map(str, range(5_000))), {"a" * 100: 1}])
    assert not cache


@pytest.mark.parametrize(("size", "distinct"), [(100, 1), (payload_digests.PARSED_CHARACTERS_MAX, 2)])
def test_large_steps_are_not_parsed_by_sender_or_coordinator(size: int, distinct: int) -> None:
    digests = set()
    for token in "ab":
        message = Message(gid="g", check_back="http://a/check")
        message.step("http://a/b", payload={"token": token, "text": "a" * size})
        stored = read_transaction(Fields(message.to_wire(), ""), parse_participant_url)
        digests |= {message._digests().payload, stored.payload_digest}
    assert len(digests) == distinct
