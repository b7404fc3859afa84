"""A consumer of Kafka that is written by hand: it adds orders to a ledger."""

import json
import os
import sqlite3
from contextlib import closing
from functools import partial
from pathlib import Path

from confluent_kafka import Consumer, KafkaException

from quorumlog import create_table, outbox


def connect() -> sqlite3.Connection:
    return sqlite3.connect(Path(__file__).with_suffix(".db"))


def book(order: dict[str, int], cursor: sqlite3.Cursor) -> None:
    cursor.execute("INSERT INTO ledger VALUES (:id, :yuan)", order)


create_table(connect)
with closing(connect()) as connection:
    connection.execute("CREATE TABLE IF NOT EXISTS ledger (id INTEGER, yuan INTEGER)")

settings = {
    "bootstrap.servers": os.environ["QUORUMLOG_KAFKA"],
    "group.id": "ledger",
    "enable.auto.commit": False,  # or librdkafka commits records that were only polled
    "auto.offset.reset": "earliest",  # or a new group skips the records that are already there
}
with closing(Consumer(settings)) as consumer:
    consumer.subscribe(["orders"])
    while True:
        if (record := consumer.poll(1.0)) is None:
            continue
        if record.error():
            raise KafkaException(record.error())
        work = partial(book, json.loads(record.value()))
        outbox.process_once(connect, dict(record.headers())["message-id"], work, consumer="ledger")
        consumer.commit(record)  # only now
