"""A transactional outbox: a service stores messages in its own database, and a relay delivers them.

    outbox.create_table(connect)                              # when the service starts
    outbox.add(connection, url, payload, key="apples")        # in the transaction that changes your data
    with outbox.Relay(connect): ...                           # delivers while the block runs
    with outbox.Consumer(connect, "kafka://orders", pay, name="billing"): ...   # the other end of a broker

Delivery is at least once, and needs no coordinator. `find` says what became of a message, and `status`,
`retry` and `drop` are for operators. `WorkflowClient.start_in_transaction` stores the start of a workflow as
such a message. A `Consumer` stores what it receives as messages to its own service (`inbox.py`), and
passes them to a function in batches (`handlers.py`, `batches.py`).

The service and its relays share the table `quorumlog_outbox`, which has a row for each message:

    state      written by                  what happens next
    ---------  --------------------------  -------------------------------------------------------------------
    waiting    the service, with its data  A relay retries it until it is delivered: sent.
                                           If it has a compensation (`reverse`) and is refused: reversing.
                                           If it has one and failed too often: asking, or reversing if no
                                           attempt can have reached the consumer.
    asking     a relay                     A relay asks the consumer whether it processed the message: if so
                                           sent, and otherwise reversing.
    reversing  a relay                     A relay retries the compensation until it succeeds: reversed.
    sent       a relay                     Nothing. A relay deletes the row later.
    reversed   a relay, or the handler of  The same.
               a consumer's reversal
    dropped    an operator                 The same. A relay also drops a tombstone whose reversal fails.

Only the oldest pending message of each key is delivered. So the messages of a key stay in order, and one that
fails blocks only its own key. A relay claims a message with a lease: a random token, and a time after which
others may claim it. The token fences the relay's later write of the result. `poller.py` describes claiming,
`scanner.py` how due messages are found, and `fairness.py` which of them go first.

    who crashes                                 what is left
    ------------------------------------------  ------------------------------------------------------------
    the service, before the commit              nothing, neither data nor message
    the service, after it                       the message, which waits for any relay
    a relay, before it has claimed the message  the same
    a relay, before it has written the result   a lease. When that expires, another relay retries, and the
                                                consumer's barrier discards the duplicate
    the consumer, before it has responded       a failed attempt, which is retried in the same way
    the database                                whatever it had committed. Relays retry

Leases expire by the relays' clocks. Clock skew can only cause an early retry, which is harmless.
"""

from .admin import Status, Stuck, drop, retry, status
from .consumer import Consumer
from .deduplication import process_once
from .inbox import ReceivedMessage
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
