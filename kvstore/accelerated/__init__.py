"""The store's compiled code. It is optional, and never changes a result: the Python code defines those.

    _apply.pyx        applies small commands, answers small reads, and encodes messages (interface.py)
    _known_keys.pyx   the index of live keys (kvstore.mvcc.known_keys)
    _gather.pyx       reads large values in bulk (kvstore.snapshots.gather)
    _sweep.pyx        finds superseded versions (kvstore.mvcc.compaction, kvstore.mvcc.predecessors)

Commands reach it only through `apply`. A new kind of command needs no change here. A change to what a put,
delete or txn does must be made in _apply.pyx too: tests/kvstore/mvcc/test_compiled_requests.py checks that.
"""

from __future__ import annotations

from kvstore.accelerated.interface import Routines
from kvstore.commands import CommandKind
from kvstore.results import RESPONSE_TYPES, FirstRevision, PlainOutcome, Result
from ngrpc.extensions import load
from raft import Command

routines: Routines | None = load("kvstore.accelerated._apply", version=15)
key_index = load("kvstore.accelerated._known_keys", version=4)
bulk_reader = load("kvstore.accelerated._gather", version=2)
sweep = load("kvstore.accelerated._sweep", version=1)

_SINGLE_WRITES = frozenset({CommandKind.PUT, CommandKind.DELETE_RANGE, CommandKind.TXN})


def apply(overlay: object, command: Command) -> Result | None:
    """Apply a command to a kvstore.mvcc.view.Overlay, as its handler in kvstore.interpreter would.

    Return None, with nothing changed, unless it changes only single keys, reads little, and raises no error.
    If nobody awaits the command, revisions may take the place of its responses.
    """
    data = command.data
    if routines is None or not data:
        return None
    kind = data[0]
    if kind in _SINGLE_WRITES:
        result = routines.write(overlay, data, command.is_awaited)
        return RESPONSE_TYPES[kind].FromString(result) if isinstance(result, bytes) else result
    if kind == CommandKind.PUTS:
        first = routines.puts(overlay, data)
        return None if first is None else FirstRevision(first)
    if kind == CommandKind.TXNS:
        return routines.txns(overlay, data, PlainOutcome)
    if kind == CommandKind.WRITES and (results := routines.writes(overlay, data, command.is_awaited)):
        return [
            each if isinstance(each, int) else RESPONSE_TYPES[each[0]].FromString(each[1]) for each in results
        ]
    return None
