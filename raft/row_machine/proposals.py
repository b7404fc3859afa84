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
from raft.core.errors import OutcomeUnknown, ProposalIdReused, Refused, ResultNotKept
from raft.core.types import LogIndex
from raft.replicas.encoding import UnsupportedState
from raft.replicas.held_results import Repetition
from raft.row_machine.database import Database
from raft.row_machine.encoding import decode_row, encode_row

IDS_MAX: Final = 100_000
RESULT_BYTES_MAX: Final = 16 * 1024
REPETITIONS_MAX: Final = 1_000_000
"""Readers of the log are spared at least this many of the latest repetitions."""

_SUCCEEDED: Final = b"+"
_FAILED: Final = b"-"
_REPETITION: Final = "repetition/"
"""In the table of results, this precedes the index of a repetition. It sorts after all ids."""


def find_repetition(
    database: Database, proposal_id: str, command: bytes, index: LogIndex, recovered_index: LogIndex
) -> Repetition | None:
    """Return what to tell the caller of the proposal at `index` instead of applying it. None if it is new.
    `recovered_index` is where this cluster has taken over the state of another one, or 0."""
    proposals = database.proposals
    if (text := proposals.get(proposal_id)) is not None:
        has_failed = text.startswith(_FAILED)
        if text[1:] != _hash(command):
            return Repetition(_reuse_error(has_failed=has_failed))
        decode = _decode_error if has_failed else _decode_result
        return Repetition(decode(database.results.get(proposal_id)))
    if not recovered_index <= issued_index(proposal_id) < index:
        if recovered_index:
            return _unknown("is from before this cluster was recovered")
        return Repetition(Refused("this proposal_id was not issued by this cluster"))
    if proposals.count >= IDS_MAX and proposal_id < next(proposals.keys()):
        return _unknown(f"has expired, since {IDS_MAX:,} newer ones were used")
    return None


def _reuse_error(*, has_failed: bool) -> Exception:
    if has_failed:
        return Refused(
            "this proposal_id was used for another command, which failed. Neither has taken effect"
        )
    return ProposalIdReused(
        "this proposal_id was used for another command, which has taken effect. This one was not run. If "
        "both stand for one request, that is done. To get its result, repeat the first command unchanged"
    )


def _unknown(reason: str) -> Repetition:
    outcome = "The command was not applied now, and it is unknown whether it was applied before"
    return Repetition(OutcomeUnknown(f"this proposal_id {reason}. {outcome}"))


def record_repetition(database: Database, index: LogIndex) -> None:
    """Record that the proposal at `index` was not passed to `apply`, and forget the oldest such record."""
    results = database.results
    results.put(f"{_REPETITION}{index:016x}", b"1")
    if results.count > IDS_MAX + REPETITIONS_MAX and (oldest := results.key_from(_REPETITION)):
        results.put(oldest, None)


def is_repetition(database: Database, index: LogIndex) -> bool:
    return database.results.get(f"{_REPETITION}{index:016x}") is not None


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


def _hash(command: bytes) -> bytes:
    return sha256(command).hexdigest()[:32].encode()


def _encode(value: object) -> bytes | None:
    with suppress(UnsupportedState):
        text, _ = encode_row(value)
        if len(text) <= RESULT_BYTES_MAX:
            return text
    return None


def _decode_result(text: bytes | None) -> object:
    if text is None:
        return ResultNotKept(
            "the command was applied at an earlier attempt. Its result was not kept, since it is not plain "
            f"data of at most {RESULT_BYTES_MAX} bytes"
        )
    return decode_row(text)


def _encode_error(error: Exception) -> bytes | None:
    names = [type(error).__module__, type(error).__qualname__]
    return _encode([*names, error.args, vars(error)]) or _encode(names)


def _decode_error(text: bytes | None) -> Exception:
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
