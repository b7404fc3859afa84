"""Serializable transactions on keys, by optimistic concurrency control: the runs of one `Client.transact`.

A run that writes commits with one txn (`transaction.py`). The function runs again only after a txn is known
to have failed its comparisons, or if none was sent. So its writes take effect at most once.

A run that writes nothing needs no txn: it took effect at its first read, which is linearizable. But under an
ack policy, a failover to another site could still lose what it has read, such as the receipt of a payment.
So if a member has mentioned a policy during the run, an ack barrier follows.
"""

import asyncio
import inspect
import random
from collections.abc import Callable
from contextlib import suppress
from typing import ClassVar, Final

from kvstore.client import connection as wire
from kvstore.client.acks import NO_ACKS_TEXT, AckWish
from kvstore.client.errors import (
    AppliedWithFault,
    ClientError,
    Fault,
    NothingWritten,
    OutcomeUnknown,
    RequestRefused,
    Unavailable,
    is_too_large,
)
from kvstore.client.failover import Failover
from kvstore.client.interface import BasicClient
from kvstore.client.operations import TXN_OPERATIONS_MAX, Txn
from kvstore.client.own_writes import RECORDERS
from kvstore.client.results import AckReport
from kvstore.client.transaction import Transaction
from kvstore.pb.ack_pb2 import AckBarrierRequest

_BACKOFF_S_MIN: Final = 0.001
_BACKOFF_DOUBLINGS_MAX: Final = 4
"""The backoff begins at the duration of the failed txn, so that it suits the link and the load. If it kept
doubling, the callers that have waited longest would hardly ever get a turn."""
_OWN_CONFLICTS_MAX: Final = 3
"""A test may provoke a conflict or two on purpose, with a write in the function."""
_DIAGNOSIS_S: Final = 1.0
"""How long the search for a changed key may take after the timeout."""


class TransactionConflict(Unavailable):
    """Until the timeout of `transact`, something that the function had read was always changed or compacted
    before it could commit. None of the transaction's writes took effect. The message names such a key."""

    fault: ClassVar[Fault] = "nobody"

    def __str__(self) -> str:
        return self.message


def check_arguments(function: Callable[..., object], ack: AckWish | None, *, read_only: bool) -> None:
    """Raise TypeError or ValueError for arguments with which `transact` would not do what they say."""
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError("transact cannot run a generator function, whose body would run after the commit")
    if read_only and ack is not None:
        raise ValueError(
            "with read_only=True, transact waits for no acknowledgements: leave out one of the two"
        )


class Attempts[Result]:
    """The runs of one call of `transact`. Each sets `result` in a `with` block, and then calls `commit`, or
    `may_raise` if the block has raised."""

    result: Result

    def __init__(
        self,
        client: BasicClient,
        calls: Failover,
        ack: AckWish | None,
        timeout_s: float | None,
        *,
        read_only: bool,
    ) -> None:
        self._client, self._calls = client, calls
        self._ack, self._is_read_only = ack, read_only
        self._deadline = calls.deadline(timeout_s)
        self._conflicts = self._own_conflicts = 0

    def __enter__(self) -> Transaction:
        # Each request gets the whole timeout. A txn that was cut short would have an unknown outcome.
        self._transaction = Transaction(self._client, self._deadline.limit_s, read_only=self._is_read_only)
        self._policy_mentions = self._calls.policy_mentions
        self._token = RECORDERS.set((*RECORDERS.get(), self._transaction._record_own_write))
        return self._transaction

    def __exit__(self, *_: object) -> None:
        self._transaction._has_ended = True
        RECORDERS.reset(self._token)

    async def commit(self) -> bool:
        """Commit the latest run. After a conflict, back off and return False. Raises ClientError, and
        RuntimeError if the function keeps conflicting with itself."""
        began_s = asyncio.get_running_loop().time()
        try:
            if not self._transaction._is_compacted and await (
                self._write() if self._transaction._writes else self._confirm_reads()
            ):
                return True
        except (AppliedWithFault, NothingWritten) as error:
            error.result = self.result
            raise
        await self._back_off(began_s)
        return False

    async def may_raise(self, error: Exception) -> bool:
        """Return whether the caller gets the error of the latest run. If what that has read is gone, discard
        whatever the function made of it, back off, and return False. Raises like `commit`."""
        began_s = asyncio.get_running_loop().time()
        # Like a result, an error may tell the caller what the function has read. A ClientError tells what
        # became of a request instead, which must not be hidden.
        if not self._transaction._is_compacted and (
            isinstance(error, ClientError) or await self._confirm_reads()
        ):
            return True
        await self._back_off(began_s)
        return False

    async def _write(self) -> bool:
        """Send the writes of the latest run. Return False after a conflict."""
        if self._transaction._is_outdated:
            return False
        txn = self._transaction._to_txn()
        try:
            return (await self._client.txn(txn, ack=self._ack, timeout_s=self._deadline.limit_s)).succeeded
        except (AppliedWithFault, NothingWritten) as error:
            if error.succeeded is False:
                return False
            raise
        except RequestRefused as error:
            if not is_too_large(error):
                raise
            text = self._describe_excess(txn)
            raise RequestRefused(text, code=error.code, endpoint=error.endpoint, is_write=True) from error

    def _describe_excess(self, txn: Txn) -> str:
        has_long_listing = self._transaction._ranges and len(txn.compare) > TXN_OPERATIONS_MAX
        remedy = (
            "list fewer keys with get_prefix(prefix, limit=N), or split it"
            if has_long_listing
            else "split it"
        )
        return (
            f"the transaction does not fit into one txn, so {remedy}: it reads {len(txn.compare):,} keys and "
            f"prefixes, and writes {len(txn.success):,} keys, in {txn.to_request().ByteSize():,} bytes. By "
            f"default, the limits are {TXN_OPERATIONS_MAX} of each (--max-txn-ops) and 1.5 MiB "
            "(--max-request-bytes)"
        )

    async def _confirm_reads(self) -> bool:
        """Wait until what the latest run has read has its acknowledgements. Return False if it is lost."""
        read, has_policy = self._transaction._header, self._calls.policy_mentions != self._policy_mentions
        if read is None or self._is_read_only or not (has_policy or self._ack):
            return True
        metadata = self._ack.metadata() if self._ack else ()
        try:
            barrier, _ = await self._calls.write(
                wire.ACK_BARRIER, AckBarrierRequest(), self._deadline.limit_s, metadata
            )
        except NothingWritten as error:
            error.succeeded = True
            raise
        except OutcomeUnknown as error:  # it writes nothing either way
            raise Unavailable(error.message, code=error.code, endpoint=error.endpoint) from None
        except RequestRefused as error:
            if error.code != "UNIMPLEMENTED":
                raise
            text, no_acks = f"nothing written, and {NO_ACKS_TEXT}", AckReport("unknown", 0, 0, "off")
            unconfirmed = NothingWritten(text, code=error.code, endpoint=error.endpoint, ack=no_acks)
            unconfirmed.succeeded = True
            raise unconfirmed from None
        # After a failover, the endpoints lead to a new cluster.
        return barrier.header.cluster_id == read.cluster_id and barrier.header.revision >= read.revision

    async def _back_off(self, began_s: float) -> None:
        """Wait before the next run, or raise if there is none. `began_s` is when the commit began."""
        took_s = asyncio.get_running_loop().time() - began_s
        backoff_s = max(took_s, _BACKOFF_S_MIN) * 2 ** min(self._conflicts, _BACKOFF_DOUBLINGS_MAX)
        self._conflicts += 1
        if (key := self._transaction._key_changed_by_itself()) is not None:
            self._own_conflicts += 1
            if self._own_conflicts == _OWN_CONFLICTS_MAX or not self._deadline.left_s:
                raise RuntimeError(
                    f"the function of transact conflicts with itself: it reads {key!r} through the "
                    "transaction, and changes it with a client or a nested transact. Those direct writes "
                    f"have taken effect (runs: {self._own_conflicts}), and the transaction's have not. "
                    "Use only the transaction"
                )
        if not self._deadline.left_s:
            raise await self._conflict()
        await asyncio.sleep(random.uniform(0, min(backoff_s, self._deadline.left_s)))

    async def _conflict(self) -> TransactionConflict:
        cause = ", the last time by a compaction" * self._transaction._is_compacted
        with suppress(ClientError):
            if not cause and (key := await self._transaction._changed_key(_DIAGNOSIS_S)) is not None:
                cause = f", such as {key!r}"
        written = "the transaction wrote nothing" if self._transaction._own_writes else "nothing was written"
        return TransactionConflict(
            f"{written}: for {self._deadline.limit_s:g} s, what the function had read kept changing "
            f"before it could commit{cause} (runs: {self._conflicts}). Retry, or raise timeout_s",
            code="ABORTED",
            is_write=True,
        )
