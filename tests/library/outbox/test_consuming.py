"""Consumers of a broker that share a database."""

from collections.abc import Callable
from typing import Any

import pytest

from quorumlog import Barrier, create_table, outbox


def test_each_consumer_processes_a_message_once(connect: Callable[[], Any]) -> None:
    create_table(connect)
    done: list[str] = []
    for message_id in ("m1", b"m1"):
        for name in ("billing", "shipping"):
            outbox.process_once(connect, message_id, lambda _, name=name: done.append(name), consumer=name)
    assert done == ["billing", "shipping"]


def test_a_consumer_keeps_its_records_under_its_branch_id(connect: Callable[[], Any]) -> None:
    create_table(connect)
    Barrier("m2", "msg", "01", "action").call(connect, lambda _: "first")
    assert outbox.process_once(connect, "m2", lambda _: "again", consumer="01") == "first"


def test_a_message_without_an_id(connect: Callable[[], Any]) -> None:
    with pytest.raises(ValueError, match="message_id is missing"):
        outbox.process_once(connect, None, print, consumer="billing")
