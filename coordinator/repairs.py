"""What an operator can do about a single call that holds up a transaction.

skip        it was not made, and is not needed. Nothing will undo it
done        somebody did by hand what it asks for. If the transaction is rolled back, it is undone
redirect    it goes to another URL from now on
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from coordinator.errors import Conflict, NotFound
from coordinator.models import MODELS
from coordinator.models.message import CHECK_BACK
from coordinator.transaction import Call, CallKey, CallStatus, Transaction

_UNDOING: Final = {"action": "compensate"}


def skip(transaction: Transaction, key: CallKey, unix_ms: int, url: str) -> None:
    if key == CHECK_BACK:
        raise Conflict(
            f"transaction {transaction.gid} would be sent, though its sender may not have committed. If it"
            f" has, say that {key} is done. If it has not, stop the transaction"
        )
    _finish(transaction, key, unix_ms)
    if key.op in _UNDOING:
        _finish(transaction, CallKey(key.branch_id, _UNDOING[key.op]), unix_ms)


def done(transaction: Transaction, key: CallKey, unix_ms: int, url: str) -> None:
    _finish(transaction, key, unix_ms)


def redirect(transaction: Transaction, key: CallKey, unix_ms: int, url: str) -> None:
    transaction.redirects[key] = url
    call = transaction.calls.setdefault(key, Call())
    call.retry_at = call.failures = 0


REPAIRS: Final[Mapping[str, Callable[[Transaction, CallKey, int, str], None]]] = {
    "skip": skip,
    "done": done,
    "redirect": redirect,
}


def was_made(transaction: Transaction, key: CallKey, how: str, url: str) -> bool:
    """Return whether there is nothing left to repair: the answer to the first request may have got lost."""
    if how == "redirect":
        return transaction.redirects.get(key) == url
    undoing = _UNDOING.get(key.op) if how == "skip" else None
    return transaction.is_done(key) and (
        undoing is None or transaction.is_done(CallKey(key.branch_id, undoing))
    )


def check(transaction: Transaction, key: CallKey, now: int) -> None:
    """Raise NotFound or Conflict unless the transaction waits for this call."""
    if transaction.status.is_final:
        raise Conflict(f"transaction {transaction.gid} is finished: {transaction.status}")
    waiting = MODELS[transaction.model].next_calls(transaction, now)
    if key not in waiting:
        named = ", ".join(map(str, waiting)) or "none at this moment"
        raise NotFound(f"transaction {transaction.gid} does not wait for {key}, but for {named}")
    if transaction.call(key).is_running:
        raise Conflict(f"{key} is being called at this moment. Try again when it has failed")


def _finish(transaction: Transaction, key: CallKey, unix_ms: int) -> None:
    call = transaction.calls.setdefault(key, Call())
    call.status = CallStatus.SUCCEED
    call.retry_at = call.failures = 0
    call.ended_unix_ms = unix_ms
