"""Messages with one key: one is rolled back with its transaction, and the consumer refuses another."""

from contextlib import closing

from quorumlog import outbox
from tests.compatibility.replays.applications._shop import URL, book, connect, ledger, serve, until

serve()
outbox.create_table(connect)
with closing(connect()) as connection:
    for amount, end in [
        (1, connection.commit),
        (2, connection.rollback),
        (3, connection.commit),
        (500, connection.commit),
    ]:
        book(connection, f"order {amount}")
        outbox.add(
            connection,
            f"{URL}/pay",
            {"amount": amount},
            key="ann",
            reverse=f"{URL}/void",
            check_back=f"{URL}/check",
        )
        end()
print("waiting:", outbox.status(connect).waiting)
with outbox.Relay(connect, poll_s=0.05):
    until(lambda: not outbox.status(connect).waiting)
print(ledger())
