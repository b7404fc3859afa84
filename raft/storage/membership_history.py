"""Tracks which configuration was in force at each index of the log.

Configurations are kept as bytes, in the form that they have on disk and in records that drop the beginning of
the log. There are few of them, so nothing here is optimized.
"""

from collections.abc import Sequence

from raft.core.membership_codec import decode_membership, encode_membership
from raft.core.types import LogIndex, Membership, SnapshotMeta


class MembershipHistory:
    """The configuration before the first entry, if it is known, and that of each MEMBERSHIP entry.

    b"" means unknown: the bootstrap configuration is in force, which the log does not contain. Invariant: all
    entries are above `_previous_index`, in ascending order.
    """

    def __init__(self, previous_index: LogIndex = 0, previous: bytes = b"") -> None:
        """Start with an empty log after `previous_index`, where `previous` was in force."""
        self._previous_index = previous_index
        self._previous = previous
        self._entries: list[tuple[LogIndex, bytes]] = []

    def put(self, first_index: LogIndex, entries: Sequence[tuple[LogIndex, bytes]]) -> None:
        """Replace the history from `first_index` on with the newly written MEMBERSHIP `entries`.

        Raises ValueError if one of them is malformed: a member that starts from it would not know who votes.
        """
        for index, data in entries:
            try:
                decode_membership(data)
            except ValueError as error:
                raise ValueError(f"entry {index} is not a configuration: {error}") from None
        while self._entries and self._entries[-1][0] >= first_index:
            self._entries.pop()
        self._entries += entries

    def at(self, index: LogIndex) -> bytes:
        """Return the configuration at `index`, or b"" if it is unknown. `index` must not be below the entry
        before the log's first one."""
        return next((data for entry, data in reversed(self._entries) if entry <= index), self._previous)

    def drop_below(self, first_index: LogIndex, previous: bytes = b"") -> bytes:
        """Forget the entries below `first_index`. Return the configuration right before it.

        `previous` is that configuration according to a record or a snapshot, or b"". Raises ValueError if the
        log has an entry that contradicts it.
        """
        dropped = [entry for entry in self._entries if entry[0] < first_index]
        known = dropped[-1][1] if dropped else b""
        if known and previous and known != previous:
            raise ValueError(
                f"the configuration at {first_index - 1} differs from that of entry {dropped[-1][0]}"
            )
        del self._entries[: len(dropped)]
        self._previous_index = first_index - 1
        self._previous = previous or known or self._previous
        return self._previous

    def replace(self, meta: SnapshotMeta, is_held: bool, commit_index: LogIndex) -> bytes:
        """Replace the log up to the snapshot's index by the snapshot, or the whole log unless it has the
        snapshot's last entry (`is_held`). Return the configuration at that index.

        If the snapshot has no configuration, use the last one known to have been in force. Raises ValueError
        like `drop_below`, and if the snapshot's configuration cannot be encoded.
        """
        if meta.membership != Membership():
            previous = encode_membership(meta.membership)
        else:
            previous = self.at(meta.index if is_held else min(meta.index, commit_index))
        if is_held:
            return self.drop_below(meta.index + 1, previous)
        self._entries.clear()
        self._previous_index, self._previous = meta.index, previous
        return previous

    def decoded(self) -> list[tuple[LogIndex, Membership]]:
        """Return the known configurations as (index, configuration), oldest first."""
        known = [(self._previous_index, self._previous), *self._entries]
        return [(index, decode_membership(data)) for index, data in known if data]
