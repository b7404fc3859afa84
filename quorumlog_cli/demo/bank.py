"""The bank of `demo partition`: a client at each node moves money between accounts with `transact`.

Each transfer also counts itself in a key of its own, so the final books show which ones took effect, and how
often. After each transfer, its client adds up the accounts in its node's own copy.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Final

from kvstore.client import Client, ClientError, Put, Transaction, Txn
from kvstore.client.errors import Applied
from quorumlog_cli.cluster.node import ClusterError, Node
from quorumlog_cli.cluster.temporary import wait_until
from quorumlog_cli.demo.record import Claim

PREFIX: Final = "bank/"
ACCOUNTS: Final = tuple(f"{PREFIX}account/{number}" for number in range(10))
BALANCE: Final = 100
TOTAL: Final = BALANCE * len(ACCOUNTS)
THINK_TIME_S: Final = 0.2
TIMEOUT_S: Final = 30.0

_BOOKINGS_ALLOWED: Final[Mapping[Applied, tuple[int, ...]]] = {"yes": (1,), "no": (0,), "unknown": (0, 1)}


@dataclass(slots=True)
class Transfer:
    """One transfer, and what its client was told."""

    key: str
    """The key that counts how often it was booked."""
    node: str
    source: str
    target: str
    amount: int
    begin_s: float
    end_s: float = float("inf")
    applied: Applied = "unknown"


class Bank:
    """The accounts and their clients. `now_s` is the clock of the demo."""

    def __init__(self, nodes: Sequence[Node], now_s: Callable[[], float], *, timeout_s: float) -> None:
        self._nodes = nodes
        self._now_s = now_s
        self._timeout_s = timeout_s
        self._client = Client([node.endpoint for node in nodes], timeout_s=TIMEOUT_S)
        self._transfers: list[Transfer] = []
        self._totals: list[int] = []
        self._tasks: list[asyncio.Task[None]] = []
        self._is_stopping = False

    @contextlib.asynccontextmanager
    async def open(self) -> AsyncIterator[None]:
        """Create the accounts. No client outlives the block."""
        async with self._client:
            await self._client.txn(Txn().then(*(Put(account, str(BALANCE)) for account in ACCOUNTS)))
            try:
                yield
            finally:
                for task in self._tasks:
                    task.cancel()
                await asyncio.gather(*self._tasks, return_exceptions=True)

    def start(self) -> None:
        self._tasks = [asyncio.create_task(self._transfer_at(node)) for node in self._nodes]

    async def stop(self) -> None:
        """Let each client finish its transfer."""
        self._is_stopping = True
        await asyncio.gather(*self._tasks)

    async def wait_confirmed(self, *, since_s: float, at: Collection[str]) -> None:
        """Wait until one of these nodes confirms a later transfer. On a timeout, return without raising."""

        async def is_confirmed() -> bool:
            return any(t.applied == "yes" and t.node in at and t.begin_s >= since_s for t in self._transfers)

        with contextlib.suppress(ClusterError):
            await wait_until(is_confirmed, "a transfer is confirmed", TIMEOUT_S)

    async def claims(self, minority: Collection[str], cut: tuple[float, float]) -> list[Claim]:
        """Read the books, and judge them. Raises ClientError."""
        books = {kv.key.decode(): int(kv.value) for kv in await self._client.get_prefix(PREFIX)}
        return [judge_books(self._transfers, self._totals, books), judge_cut(self._transfers, minority, cut)]

    async def _transfer_at(self, node: Node) -> None:
        random = Random(node.number)
        async with Client(node.endpoint, timeout_s=self._timeout_s) as client:
            while not self._is_stopping:
                source, target = random.sample(ACCOUNTS, 2)
                key = f"{PREFIX}transfer/{len(self._transfers)}"
                transfer = Transfer(key, node.name, source, target, random.randint(1, 9), self._now_s())
                self._transfers.append(transfer)
                try:
                    await client.transact(partial(_book, transfer))
                    transfer.applied = "yes"
                except ClientError as error:
                    transfer.applied = error.applied
                transfer.end_s = self._now_s()
                with contextlib.suppress(ClientError):
                    accounts = await client.get_prefix(f"{PREFIX}account/", serializable=True)
                    if accounts:  # a follower may not have them yet
                        self._totals.append(sum(int(kv.value) for kv in accounts))
                await asyncio.sleep(THINK_TIME_S)


async def _book(transfer: Transfer, transaction: Transaction) -> None:
    changes = {transfer.source: -transfer.amount, transfer.target: transfer.amount, transfer.key: 1}
    found = await asyncio.gather(*map(transaction.get, changes))
    for (key, change), kv in zip(changes.items(), found, strict=True):
        transaction.put(key, str((int(kv.value) if kv else 0) + change))


def judge_books(transfers: Sequence[Transfer], totals: Sequence[int], books: Mapping[str, int]) -> Claim:
    """Compare the totals that were seen, and the final keys, with what the clients were told."""
    if wrong := [total for total in (*totals, sum(books.get(key, 0) for key in ACCOUNTS)) if total != TOTAL]:
        return Claim(f"the total CHANGED: the accounts had {wrong[0]:,} euros, not {TOTAL:,}", False)
    balances = Counter(dict.fromkeys(ACCOUNTS, BALANCE))
    for transfer in transfers:
        bookings = books.get(transfer.key, 0)
        if bookings not in _BOOKINGS_ALLOWED[transfer.applied]:
            told = f"its client was told `applied: {transfer.applied}`"
            return Claim(f"a transfer at {transfer.node} was booked {bookings} TIMES, but {told}", False)
        balances[transfer.source] -= bookings * transfer.amount
        balances[transfer.target] += bookings * transfer.amount
    if any(books.get(key) != balances[key] for key in ACCOUNTS):
        return Claim("the balances DO NOT MATCH the transfers that were booked", False)
    confirmed = sum(transfer.applied == "yes" for transfer in transfers)
    return Claim(
        f"the total never changed: {TOTAL:,} euros in each of {len(totals):,} counts, on both sides of the "
        f"cut. Each of the {confirmed:,} confirmed transfers was booked once",
        True,
    )


def judge_cut(transfers: Sequence[Transfer], minority: Collection[str], cut: tuple[float, float]) -> Claim:
    """Check that only the majority confirmed transfers between the beginning and the end of `cut`."""
    begun = [transfer for transfer in transfers if cut[0] <= transfer.begin_s < cut[1]]
    # A transfer that began just before the heal may be confirmed after it.
    confirmed = [t.node for t in begun if t.applied == "yes" and t.end_s <= cut[1]]
    tried = sum(transfer.node in minority for transfer in begun)
    few = sum(node in minority for node in confirmed)
    many = len(confirmed) - few
    return Claim(
        f"the minority confirmed {few or 'no'} transfer{'s' * (few > 1)} during the partition, of {tried} "
        f"tried. The majority confirmed {many:,}",
        few == 0 and tried > 0 and many > 0,
    )
