"""What may be added, and the states of a message as a pure function."""

import sqlite3
from contextlib import closing
from typing import Any

import pytest

from quorumlog import outbox
from quorumlog.databases import transact, use
from quorumlog.outbox.relay import leases, poller, scanner
from quorumlog.outbox.relay.leases import next_state
from quorumlog.outbox.results import SUCCESS, AttemptResult, ResultKind, failed
from quorumlog.outbox.table import Message
from quorumlog.testing.relay import outbox_clock
from tests.support.outbox_producer import Producer

URL = "http://127.0.0.1:8081/do"
NOT_SENT = failed("", was_sent=False)


@pytest.mark.parametrize(
    ("state", "is_reversible", "failures", "may_have_arrived", "outcome", "expected"),
    [
        ("waiting", False, 0, 0, SUCCESS, "sent"),
        ("waiting", False, 99, 0, AttemptResult(ResultKind.REFUSED), "waiting"),
        ("waiting", False, 99, 0, failed(""), "waiting"),
        ("waiting", True, 0, 0, SUCCESS, "sent"),
        ("waiting", True, 0, 0, AttemptResult(ResultKind.REFUSED), "reversing"),
        ("waiting", True, 9, 0, AttemptResult(ResultKind.DEFERRED), "waiting"),
        ("waiting", True, 1, 0, failed(""), "waiting"),
        ("waiting", True, 2, 0, failed(""), "asking"),
        ("waiting", True, 2, 0, NOT_SENT, "reversing"),
        ("waiting", True, 2, 1, NOT_SENT, "asking"),
        ("asking", True, 0, 1, SUCCESS, "sent"),
        ("asking", True, 0, 1, AttemptResult(ResultKind.REFUSED), "reversing"),
        ("asking", True, 99, 1, failed(""), "asking"),
        ("reversing", True, 0, 1, SUCCESS, "reversed"),
        ("reversing", True, 99, 1, AttemptResult(ResultKind.REFUSED), "reversing"),
        ("reversing", True, 99, 0, NOT_SENT, "reversing"),
    ],
)
def test_the_next_state(
    state: str,
    is_reversible: bool,
    failures: int,
    may_have_arrived: int,
    outcome: AttemptResult,
    expected: str,
) -> None:
    reverse = URL if is_reversible else ""
    message = Message(1, "m", "k", URL, "", reverse, reverse, 3, state, failures, may_have_arrived, "lease")
    assert next_state(message, outcome) == expected


@pytest.mark.parametrize(
    ("url", "options", "problem"),
    [
        ("shop/do", {}, "must be a URL"),
        ("http://me:secret@127.0.0.1/do", {}, "must be a URL"),
        (
            URL,
            {"payload": "x" * (1 << 20)},
            "the payload is 1048578 bytes as JSON, over the limit of 1048576",
        ),
        (URL, {"payload": float("nan")}, "not JSON compliant"),
        (URL, {"key": "a b"}, "key is longer than 128 characters, or has spaces"),
        (URL, {"reverse": URL}, "reverse and check_back must be set together"),
        (URL, {"check_back": URL}, "reverse and check_back must be set together"),
        (URL, {"failures_max": 0}, "failures_max must be at least 1"),
        ("topic://", {}, "topic:// must be followed by a name"),
        ("topic://a b", {}, "topic:// must be followed by a name"),
        ("http://127.0.0.1:http/do", {}, "Port could not be cast"),
        ("topic://" + "x" * 129, {}, "limited to 128 characters"),
        ("kafka://" + "x" * 250, {}, "a Kafka topic name"),
        ("kafka://shop/orders", {}, "a Kafka topic name"),
        ("kafka://größe", {}, "a Kafka topic name"),
        ("kafka://..", {}, "a Kafka topic name"),
        ("rabbitmq:///", {}, "must be followed by a queue or an exchange"),
        ("rabbitmq://" + "é" * 128, {}, "limited to 255 bytes"),
        ("rabbitmq://shop/" + "a/" * 128, {}, "limited to 255 bytes"),
        ("rabbitmq://" + "x" * 128 + "/orders", {}, "an exchange name"),
        ("rabbitmq://größe/orders", {}, "an exchange name"),
        (
            "topic://orders",
            {"reverse": URL, "check_back": URL},
            "cannot refuse a topic:// message: omit reverse",
        ),
    ],
)
def test_messages_that_are_refused(url: str, options: Any, problem: str) -> None:
    with closing(sqlite3.connect(":memory:")) as connection, pytest.raises(ValueError, match=problem):
        outbox.add(connection, url, **options)


def test_a_message_is_there_if_the_data_are(producer: Producer) -> None:
    with closing(producer.connect()) as connection:
        outbox.add(connection, URL)
        connection.rollback()
        assert producer.is_done()
        outbox.add(connection.cursor(), URL)
        assert producer.is_done()
        connection.commit()
    assert not producer.is_done()


def test_a_connection_that_commits_by_itself(producer: Producer) -> None:
    """The message would be there without the data."""
    with closing(producer.connect()) as connection:
        connection.isolation_level = None
        with pytest.raises(ValueError, match="is in autocommit mode"):
            outbox.add(connection, URL)
        connection.execute("BEGIN")
        outbox.add(connection, URL)
        connection.rollback()
    assert producer.is_done()


def test_what_has_no_transaction(producer: Producer) -> None:
    with pytest.raises(TypeError, match="partial has no open transaction"):
        outbox.add(producer.connect, URL)


def claim_some(producer: Producer, lease_s: float = 60) -> list[Message]:
    """Claim as a new relay does, until it has read the whole table."""
    polls, claimed = poller.Poller(lease_s - poller.LEASE_MARGIN_S, 60, 60), []
    while not polls.pause_s():
        claimed += use(producer.connect, lambda database: polls.poll(database, claims=True))
    return claimed


def test_a_message_whose_relay_has_died(producer: Producer) -> None:
    """It is claimed again when its lease has ended. Nobody knows whether the consumer has got it."""
    producer.add(URL, [1], reverse=URL, check_back=URL)
    assert [message.may_have_arrived for message in claim_some(producer, -1)] == [0]
    assert [message.may_have_arrived for message in claim_some(producer)] == [1]
    assert claim_some(producer) == []


def test_a_message_that_has_failed_for_days_is_still_retried(producer: Producer) -> None:
    """Its backoff must not overflow: that would stop the relay from recording any result."""
    producer.add(URL, [1])
    [message] = claim_some(producer)
    old, result = message._replace(failures=2_000), failed("no answer")
    use(producer.connect, lambda db: transact(db, lambda db: leases.record_results(db, [(old, result)], 0)))
    assert [stuck.failures for stuck in producer.status().stuck] == [2_001]


def test_one_url_does_not_take_all_slots(producer: Producer) -> None:
    producer.add(URL, range(9))
    producer.add(f"{URL}/other", [9])
    assert [message.payload for message in claim_some(producer)] == [*"01234567", "9"]


@pytest.mark.parametrize("key", [0, 7])
def test_a_key_may_be_a_number(producer: Producer, key: int) -> None:
    """Such as that of a row. Its messages are delivered one after the other, too."""
    producer.add(URL, range(3), key=key)
    assert [message.payload for message in claim_some(producer)] == ["0"]


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("key", ["", "k"])
@pytest.mark.parametrize(("size", "least", "most"), [(10, 250, 512), (100_000, 30, 80), (1_000_000, 1, 9)])
def test_what_is_claimed_for_kafka_has_a_limit_in_bytes(producer: Producer, key, size, least, most) -> None:
    producer.add("kafka://orders", ["x" * size] * (most + 1), key=key)
    assert least <= sum(1 + len(message.successors) for message in claim_some(producer)) <= most


@pytest.mark.parametrize(
    "change", ["url = 'kafka://other'", "reason = 'it failed'", "payload = hex(zeroblob(9000))"]
)
def test_successors_end_before_a_message_that_must_go_alone(producer: Producer, change: str) -> None:
    producer.add("kafka://orders", range(5), key="k")
    producer.execute(f"UPDATE quorumlog_outbox SET {change} WHERE number = 4")  # noqa: S608
    [first] = claim_some(producer)
    assert [message.payload for message in (first, *first.successors)] == [*"012"]


def test_a_relay_polls_often_only_after_a_new_message(producer: Producer) -> None:
    now_s = 0.0
    with outbox_clock(lambda: now_s):
        polls, pauses = poller.Poller(10, 1, 60), []
        for now_s in (0.0, 1.0, 1.1, 6.0):
            producer.add(URL, [1] * (now_s == 1.0))
            use(producer.connect, lambda database: polls.poll(database, claims=True))
            pauses.append(polls.pause_s())
    assert pauses == [1, scanner.PAUSE_S_MIN, scanner.PAUSE_S_MIN, 1]


def test_many_messages_behind_a_poisoned_one_do_not_hide_others(producer: Producer, monkeypatch) -> None:
    monkeypatch.setattr(scanner, "PAGE_ROWS", 3)
    producer.add(URL, range(5), key="a")
    assert [message.payload for message in claim_some(producer)] == ["0"]
    producer.add(URL, [5], key="b")
    assert [message.payload for message in claim_some(producer)] == ["5"]
