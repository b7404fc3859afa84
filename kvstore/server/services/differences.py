"""Compares published state hashes to find members whose state has diverged.

kvstore.tasks.state_comparison makes the members publish the hashes.
"""

from collections import Counter
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from kvstore.pb.command_pb2 import PublishRequest

UNFINISHED: Final = 0
"""Published instead of the hash's format version while the member is still hashing."""


class Differences(NamedTuple):
    """The ids of the members whose states have diverged."""

    wrong: frozenset[int] = frozenset()
    """Members whose state differs from the majority's."""
    undecided: frozenset[int] = frozenset()
    """Members whose states differ from each other when no state has a majority."""

    def describe(self, member: int) -> str:
        """Describe the problem with a `wrong` or `undecided` member's state."""
        if member in self.wrong:
            return "its state differs from that of the majority"
        return "the members' states differ, and no state has a majority"


def differences(published: Mapping[int, PublishRequest], members: Collection[int]) -> Differences:
    """Return the members whose state differs from the others', according to their published hashes."""
    participants = [record for member, record in published.items() if member in members and record.compared]
    finished = [record for record in participants if not is_unfinished(record)]
    unfinished = Counter(record.compared for record in participants if is_unfinished(record))
    wrong: set[int] = set()
    undecided: set[int] = set()
    for number, version in {(record.compared, record.hash_form) for record in finished}:
        hashes = {
            record.member_id: record.state_hash
            for record in finished
            if (record.compared, record.hash_form) == (number, version)
        }
        most_common, votes = Counter(hashes.values()).most_common(1)[0]
        if 2 * votes > len(members):
            wrong.update(member for member, state_hash in hashes.items() if state_hash != most_common)
        elif votes < len(hashes) and 2 * (votes + unfinished[number]) <= len(members):
            undecided.update(hashes)
    return Differences(frozenset(wrong), frozenset(undecided))


def is_unfinished(record: PublishRequest) -> bool:
    return bool(record.compared) and record.hash_form == UNFINISHED
