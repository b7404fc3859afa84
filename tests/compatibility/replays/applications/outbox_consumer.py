"""A broker delivers one message three times to each of two consumers, whose first attempts fail."""

from functools import partial

from quorumlog import outbox
from tests.compatibility.replays.applications._shop import book, connect, create_tables, ledger


def handle(consumer, attempt, cursor):
    book(cursor, f"{consumer} {attempt}")
    if attempt == 1:
        raise ConnectionError("the mail server is down")
    return attempt


create_tables()
for consumer in ("billing", "mail"):
    for attempt in (1, 2, 3):
        try:
            print(outbox.process_once(connect, "m-1", partial(handle, consumer, attempt), consumer=consumer))
        except ConnectionError as error:
            print(error)
print(ledger())
