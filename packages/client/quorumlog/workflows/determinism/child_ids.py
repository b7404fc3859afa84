"""Compares a replay's calls to other workflows with the calls recorded in the journal.

A call is identified by a key that is derived from its type and target (see `key_of`). Its position is not
part of the key, so a replay may make the recorded calls in a different order.

    a replayed call with                                          is treated as
    ------------------------------------------------------------  --------------------------------------------
    a recorded key and the recorded data                          the recorded call
    a recorded key and different data                             the recorded call, with its values tainted
                                                                  like a step's (`divergence.py`)
    a new key, at the position of a recorded call of the same     a mismatch: it may repeat that call, e.g.
    kind that the replay has not made                             with an id from `uuid4()`
    a new key anywhere else                                       a new call

A mismatch halts the workflow, unless an operator has run `tx accept` since the call was recorded.
"""

import json
from collections import defaultdict
from collections.abc import Callable, Sequence
from hashlib import sha256
from typing import Any, Final

from ..._protocol.entries import Entry
from ..._protocol.hints import tx_command
from ..._protocol.holds import ACCEPT, DIFFERS
from ..._protocol.payload_digests import parse_without_credentials
from ..serialization.arguments import blank_credentials, canonical_arguments
from ..signals import Nondeterminism

_NEW_ID_MESSAGE: Final = (
    "it has {recorded} here, and would now make that call {requested}, perhaps for the same work. Derive ids"
    " from run.id or take them from run.uuid(), loop over sorted(items), and put a change behind run.patched."
    " Code that makes the recorded call first can resume it. If both calls are meant, run `{accept}`"
)
_PAST_TENSE: Final = {
    "start": "started",
    "run": "run",
    "send": "sent a message or an event to",
    "cancel": "cancelled",
}


def key_of(call: Entry, detail: str) -> str:
    """Return the key that identifies a call. `detail` is a message id or an event name."""
    return _hash(repr((call.type, call.name, detail)))


def describe_start(gid: str, function: str, arguments: str) -> str:
    """Return the `Entry.data` of a start: a hash of its arguments as written, and its function name."""
    return _hash(arguments.replace(f'"{gid}"', "")) + f" {function}"


def data_of_start(function: Callable[..., Any], arguments: str) -> object:
    """Return a start's arguments in comparable form. A deploy may add parameters and fields with defaults."""
    args, kwargs = canonical_arguments(function, arguments)
    return [blank_credentials(function, args), kwargs]


def digest_of(name: str, data: str) -> str:
    """Return a substitute id for a message that has none. Credentials are ignored."""
    return _hash(json.dumps([name, parse_without_credentials(data)], sort_keys=True))


class ChildIds:
    """Tracks the calls that the journal had when it was claimed, and which of them the replay has made."""

    def __init__(self, recorded: Sequence[Entry], gid: str) -> None:
        self._gid = gid
        self._keys: set[str] = set()
        self._replayed: set[str] = set()
        self._to_compare: dict[str, Entry] = {}
        """The first entry of each call, by key. Calls that precede a `tx accept` are left out."""
        self._by_position: defaultdict[tuple[str, str, bool], dict[str, Entry]] = defaultdict(dict)
        """The recorded calls that a new call might duplicate, by position and then by key."""
        for entry in recorded:
            if (entry.kind, entry.type) == ("retry", ACCEPT):
                self._to_compare.clear()
                self._by_position.clear()
            elif key := _recorded_key(entry):
                self._by_position[_position_key(entry)][key] = entry
                if key not in self._keys:
                    self._keys.add(key)
                    self._to_compare[key] = entry

    def check(self, call: Entry, key: str) -> Entry | None:
        """Return the recorded call to compare with, if any. Raises if `call` may repeat another."""
        self._replayed.add(key)
        if key in self._keys:
            return self._to_compare.pop(key, None)
        place = _position_key(call)
        self._by_position[place] = {
            other: entry for other, entry in self._by_position[place].items() if other not in self._replayed
        }
        for recorded in self._by_position[place].values():
            if call.kind != "call" or _function_name(recorded) == _function_name(call):
                raise self._mismatch_error(recorded, call)
        return None

    def is_new(self, key: str) -> bool:
        return key not in self._keys

    def _mismatch_error(self, recorded: Entry, call: Entry) -> Nondeterminism:
        text = _NEW_ID_MESSAGE.format(
            recorded=f"{_PAST_TENSE[recorded.type]} the workflow {recorded.name}",
            requested="with another id or name" if call.name == recorded.name else f"for {call.name}",
            accept=tx_command("accept", self._gid, options="--reason TEXT"),
        )
        return Nondeterminism(f"{DIFFERS}: {text}")


def _recorded_key(entry: Entry) -> str | None:
    """Return the key of the call that an entry records, or None unless it records a call with an effect."""
    if entry.kind not in ("call", "child", "request") or entry.type not in _PAST_TENSE or entry.undo:
        return None
    if entry.type != "send":
        return key_of(entry, "")
    return entry.id.rpartition("@")[2][:8] if entry.kind == "call" else entry.data.partition(" ")[2]


def _function_name(call: Entry) -> str:
    return call.data.partition(" ")[2]


def _position_key(call: Entry) -> tuple[str, str, bool]:
    """Return the position of a call. For a call in a step, that is the step's id."""
    return call.type, call.place or call.id, call.kind == "call"


def _hash(text: str) -> str:
    return sha256(text.encode()).hexdigest()[:8]
