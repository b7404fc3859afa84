"""A transactional outbox: a service stores messages in its own database, and a relay delivers them.

    outbox.create_table(connect)                              # when the service starts
    outbox.add(connection, url, payload, key="apples")        # in the transaction that changes your data
    with outbox.Relay(connect): ...                           # delivers while the block runs
    with outbox.Consumer(connect, "kafka://orders", function=pay, name="billing"): ...  # from a broker

Delivery is at least once and needs no coordinator. `find` reports a message's state, and `status`, `retry`
and `drop` are for operators. `WorkflowClient.start_in_transaction` stores a workflow start as such a message.
design/outbox.md follows one message through these packages and states the invariants:

    relay/     claims the due rows of the table, delivers them, and records the results
    consumer/  stores what a broker delivers as rows of its own table, and calls the service's function
    brokers/   Kafka, RabbitMQ and the coordinator, behind one interface
"""

from .admin import Status, Stuck, drop, retry, status
from .consumer import Consumer
from .consumer.inbox import ReceivedMessage, process_once
from .queries import MessageInfo, find
from .relay import Relay
from .reversals import Reversal
from .table import add, create_table

__all__ = [
    "Consumer",
    "MessageInfo",
    "ReceivedMessage",
    "Relay",
    "Reversal",
    "Status",
    "Stuck",
    "add",
    "create_table",
    "drop",
    "find",
    "process_once",
    "retry",
    "status",
]
