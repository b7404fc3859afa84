"""The encoding of CHECKED commands, which are skipped if their permission check is stale.

This lets a member authorize a write against its own state, however far it lags behind the log (ADR 0035).
"""

from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from kvstore.commands import KIND_BYTES, PREFIXES, CommandKind
from kvstore.errors import AUTH_OLD_REVISION, ApiError
from kvstore.pb.command_pb2 import CheckedCommand

_PREFIX: Final = PREFIXES[CommandKind.CHECKED]


class Precondition(NamedTuple):
    """The conditions that a write's permission check relied on. They must still hold at apply time."""

    auth_revision: int
    lease_id: int = 0
    """If not 0, all keys of this lease are in [range_start, range_end), which the user may write."""
    range_start: bytes = b""
    range_end: bytes = b""
    """Empty if the range has no upper bound."""


def only_if(precondition: Precondition | None, command: bytes) -> bytes:
    """Return the command that applies `command` only if `precondition` holds."""
    if precondition is None:
        return command
    revision, lease_id, start, end = precondition
    checked = CheckedCommand(
        command=command, auth_revision=revision, lease_id=lease_id, range_start=start, range_end=end
    )
    return _PREFIX + checked.SerializeToString()


def split_checked(command: bytes) -> tuple[Precondition | None, bytes]:
    """The inverse of `only_if`. A malformed command is returned unchanged."""
    if not command.startswith(_PREFIX):
        return None, command
    try:
        outer = CheckedCommand.FromString(command[KIND_BYTES:])
    except DecodeError:
        return None, command
    if not outer.auth_revision:
        return None, command
    return Precondition(
        outer.auth_revision, outer.lease_id, outer.range_start, outer.range_end
    ), outer.command


def was_skipped(error: Exception) -> bool:
    """Return whether `error` is the result of a CHECKED command whose precondition did not hold."""
    return isinstance(error, ApiError) and error.message == AUTH_OLD_REVISION.message
