"""Log entries, decoded for display by tools."""

from typing import NamedTuple

from raft.common.origin import ORIGIN_BYTES, SWITCH
from raft.core.membership_codec import decode_membership
from raft.core.types import EntryKind, LogIndex, Membership, Term


class LogEntry(NamedTuple):
    """A log entry, which may be uncommitted."""

    index: LogIndex  # type: ignore[assignment] # shadows tuple.index, which nobody calls
    term: Term
    kind: str
    """command, noop, membership or control."""
    data: bytes

    @property
    def command(self) -> bytes | None:
        """The command as it was given to `propose`. None for the library's internal entries."""
        is_command = self.kind == EntryKind.COMMAND.name.lower() and self.data != SWITCH
        return self.data[ORIGIN_BYTES:] if is_command else None

    @property
    def membership(self) -> Membership | None:
        """The configuration that this entry sets, if it sets one. Raises ValueError if it is malformed."""
        return decode_membership(self.data) if self.kind == EntryKind.MEMBERSHIP.name.lower() else None
