"""A transactional message is sent twice, and the local work of another one fails."""

from quorumlog import Message, SyncCoordinator
from tests.compatibility.replays.applications._shop import (
    URL,
    book,
    connect,
    final_status,
    ledger,
    reporting,
    serve,
)


def buy(gid, amount):
    def save(cursor):
        print("saving", gid)
        book(cursor, f"order {amount}")
        if amount < 0:
            raise ValueError("a negative amount")

    message = Message(gid=gid, check_back=f"{URL}/check")
    message.step(f"{URL}/points", payload={"amount": amount})
    try:
        with reporting(gid), SyncCoordinator() as coordinator:
            coordinator.send(message, connect, save)
    except ValueError as error:
        print(error)
    print(final_status(gid), ledger())


serve()
buy("points-1", 5)
buy("points-1", 5)
buy("points-2", -5)
