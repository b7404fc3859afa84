"""What a RowMachine remembers of proposals with an id, so that it applies each only once.

Every member must forget the same ids at the same command, so the bound is a number of ids, and part of the
format. Whether a proposal has succeeded is part of the digest. Its result is not: results are never compared,
and a new version of a program may word them differently.
"""

import builtins
import sys
from contextlib import suppress
from functools import reduce
from hashlib import sha256
from typing import Any, Final

from raft.common.proposal_ids import issued_index
from raft.core.errors import OutcomeUnknown, Refused, ResultNotKept
from raft.core.types import LogIndex
from raft.replicas.encoding import UnsupportedState
from raft.replicas.held_results import Repetition
from raft.row_machine.database import Database
from raft.row_machine.encoding import decode_row, encode_row

IDS_MAX: Final = 100_000
RESULT_BYTES_MAX: Final = 16 * 1024

_SUCCEEDED: Final = "+"
_FAILED: Final = "-"


def find_repetition(
    database: Database, proposal_id: str, command: bytes, index: LogIndex
) -> Repetition | None:
    """Return what to tell the caller of the proposal at `index` instead of applying it. None if it is new."""
    proposals = database.proposals
    if (row := proposals.get(proposal_id)) is not None:
        if row.text[1:] != _hash(command):
            return Repetition(Refused("this proposal_id was used for another command. Get a new one"))
        result = database.results.get(proposal_id)
        decode = _decode_error if row.text[0] == _FAILED else _decode_result
        return Repetition(decode(None if result is None else result.text))
    if issued_index(proposal_id) >= index:
        return Repetition(Refused("this proposal_id was not issued by this cluster"))
    if proposals.count >= IDS_MAX and proposal_id < next(proposals.keys()):
        message = (
            f"this proposal_id has expired, since {IDS_MAX:,} newer ones were used. The command was not "
            "applied now, and it is unknown whether it was applied before"
        )
        return Repetition(OutcomeUnknown(message))
    return None


def remember(database: Database, proposal_id: str, command: bytes, result: object) -> None:
    """Record the outcome of a new proposal, and forget the oldest one if there are too many."""
    has_failed = isinstance(result, Exception)
    database.proposals.replace(proposal_id, None, (_FAILED if has_failed else _SUCCEEDED) + _hash(command))
    if (text := _encode_error(result) if isinstance(result, Exception) else _encode(result)) is not None:
        database.results.replace(proposal_id, None, text)
    if database.proposals.count > IDS_MAX:
        oldest = next(database.proposals.keys())
        database.proposals.put(oldest, None)
        database.results.put(oldest, None)


def _hash(command: bytes) -> str:
    return sha256(command).hexdigest()[:32]


def _encode(value: object) -> str | None:
    with suppress(UnsupportedState):
        text, _ = encode_row(value)
        if len(text.encode()) <= RESULT_BYTES_MAX:
            return text
    return None


def _decode_result(text: str | None) -> object:
    if text is None:
        return ResultNotKept(
            "the command was applied at an earlier attempt. Its result was not kept, since it is not plain "
            f"data of at most {RESULT_BYTES_MAX} bytes"
        )
    return decode_row(text)


def _encode_error(error: Exception) -> str | None:
    names = [type(error).__module__, type(error).__qualname__]
    return _encode([*names, error.args, vars(error)]) or _encode(names)


def _decode_error(text: str | None) -> Exception:
    """Rebuild an error. This imports nothing, and calls no constructor of the user's."""
    module, name, *state = decode_row(text) if text else ("", "an exception")
    with suppress(Exception):
        arguments, attributes = state
        kind: Any = reduce(getattr, name.split("."), sys.modules[module])
        if issubclass(kind, Exception):
            base = next(each for each in kind.__mro__ if each.__module__ == builtins.__name__)
            error: Exception = base.__new__(kind, *arguments)
            base.__init__(error, *arguments)
            vars(error).update(attributes)
            return error
    return Refused(f"the command failed with {name} at an earlier attempt")
