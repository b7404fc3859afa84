"""The format of CHECKED commands, which are skipped if users or roles have changed since their check.

So a member may check a write against its own state, however far that lags behind the log (ADR 0035).
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from google.protobuf.message import DecodeError

from kvstore.commands import KIND_BYTES, PREFIXES, CommandKind
from kvstore.errors import AUTH_OLD_REVISION, ApiError
from kvstore.pb.command_pb2 import CheckedCommand

ANY_REVISION: Final = 0
"""In place of an auth revision: the command is applied whatever the users and roles are by then."""

_PREFIX: Final = PREFIXES[CommandKind.CHECKED]


def checked_at(auth_revision: int, command: bytes) -> bytes:
    """Return the command that applies `command` only if users and roles still have this revision."""
    if auth_revision == ANY_REVISION:
        return command
    return _PREFIX + CheckedCommand(auth_revision=auth_revision, command=command).SerializeToString()


def split_checked(command: bytes) -> tuple[int, bytes]:
    """The inverse of `checked_at`. A malformed command is returned as it is."""
    if command.startswith(_PREFIX):
        with suppress(DecodeError):
            wrapper = CheckedCommand.FromString(command[KIND_BYTES:])
            if wrapper.auth_revision != ANY_REVISION:
                return wrapper.auth_revision, wrapper.command
    return ANY_REVISION, command


def was_skipped(error: Exception) -> bool:
    """Return whether `error` is the result of a CHECKED command whose revision was outdated."""
    return isinstance(error, ApiError) and error.message == AUTH_OLD_REVISION.message
