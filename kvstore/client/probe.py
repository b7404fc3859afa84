"""Asks the server whether it would accept writes, without executing them."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from kvstore.client.errors import OutcomeUnknown, PolicyUnmet, Unavailable
from kvstore.client.interface import BasicClient
from kvstore.client.operations import Operation, Txn


async def probe(
    client: BasicClient,
    writes: Iterable[Operation],
    *,
    repair: bool = False,
    timeout_s: float | None = None,
) -> None:
    """Raise RequestRefused if the server would refuse `writes`, for their size or for a permission.

    It checks both branches of a txn, and they are in the one that is never taken.
    """
    try:
        with suppress(PolicyUnmet):  # accepted all the same
            await client.txn(Txn(failure=tuple(writes)), repair=repair, timeout_s=timeout_s)
    except OutcomeUnknown as error:  # it changes nothing, whatever its outcome
        raise Unavailable(error.message, code=error.code, endpoint=error.endpoint) from None
