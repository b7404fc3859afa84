"""Completes a demo's history with the changes that transfers and orders have made.

The checkers must account for every revision, but the coordinator's writes are no client's calls. So these
changes are taken from the store's own history. They touch no key of the recorded clients, and each lasts for
the whole run, so they can excuse no wrong answer.
"""

import time
from typing import Final

from kvstore.checking.history import Delete, Kv, Operation, Put, Txn, apply, update
from kvstore.checking.revision_checker import missing_revisions
from kvstore.client import Client, ClientError
from kvstore.key_ranges import RESERVED_PREFIX
from quorumlog_cli.cluster.node import ClusterError
from quorumlog_cli.demo.bank import PREFIX
from quorumlog_cli.demo.clients import Clients
from quorumlog_cli.testing.verdict import read_changes

_PREFIXES: Final = (RESERVED_PREFIX, PREFIX.encode())


async def add_other_writers(clients: Clients, endpoint: str, timeout_s: float) -> None:
    """Add a call for each revision of the coordinator or the bank. Raises ClusterError."""
    operations = clients.history.operations
    try:
        async with Client(endpoint, timeout_s=timeout_s) as client:
            changes = await read_changes(client, missing_revisions(operations)) or {}
    except (ClientError, TimeoutError) as error:
        raise ClusterError(f"cannot read the store's history: {str(error) or 'timeout'}") from error
    begin_ns, end_ns = operations[0].call_ns, time.monotonic_ns()
    state: dict[bytes, Kv] = {}
    for revision, events in changes.items():
        if not all(event.kv.key.startswith(_PREFIXES) for event in events):
            continue
        writes = (Put(e.kv.key, e.kv.value) if e.kind == "PUT" else Delete(e.kv.key) for e in events)
        request = Txn((), tuple(writes), ())
        operation = Operation(len(operations), clients.new_process(), "other", request, begin_ns)
        operation.result, effects = apply(state, request, revision)
        operation.outcome, operation.revision, operation.return_ns = "ok", revision, end_ns
        update(state, effects)
        operations.append(operation)
