"""The ids with which a proposal can be repeated safely, and their place in a command.

An id begins with an index that was committed when it was issued, so ids sort by age. A state machine that
forgets the oldest ones first can therefore tell a new id from one that it may have forgotten.
"""

import re
import secrets
from typing import Final

from raft.core.types import LogIndex

_ID: Final = re.compile("[0-9a-f]{16}-[0-9a-f]{24}")
_MARK: Final = b"\0"
"""The first byte of a command with an id. No JSON begins with it."""
_PREFIX: Final = re.compile(b"%s(%s)" % (_MARK, _ID.pattern.encode()))


def new_id(committed_index: LogIndex) -> str:
    return f"{committed_index:016x}-{secrets.token_hex(12)}"


def issued_index(proposal_id: str) -> LogIndex:
    return int(proposal_id[:16], 16)


def attach_id(proposal_id: object, command: bytes) -> bytes:
    """Return the command as it is logged. Raises ValueError."""
    if not isinstance(proposal_id, str) or not _ID.fullmatch(proposal_id):
        raise ValueError("proposal_id must be a result of `await node.new_proposal_id()`")
    return _MARK + proposal_id.encode() + command


def detach_id(data: bytes) -> tuple[str | None, bytes]:
    """Invert `attach_id`. The id is None if the command has none."""
    match = _PREFIX.match(data)
    return (match[1].decode(), data[match.end() :]) if match else (None, data)
