"""Finds members whose state has diverged from that of the others, by the hashes that they have published.

kvstore.tasks.state_comparison makes them publish these.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from kvstore.pb.command_pb2 import PublishRequest

UNFINISHED: Final = 0
"""Published instead of the hash's format version while the member is still hashing."""


class Differences(NamedTuple):
    """Members, by id."""

    wrong: frozenset[int] = frozenset()
    """Members whose state differs from that of a majority."""
    undecided: frozenset[int] = frozenset()
    """Members whose states differ while none of these is that of a majority."""

    def about(self, member: int) -> str:
        """Return in words what is wrong with a member's state; empty if nothing is."""
        if member in self.wrong:
            return "its state differs from that of the majority of the members"
        if member in self.undecided:
            return "the members' states differ, and none of them is that of a majority"
        return ""


def differences(published: Mapping[int, PublishRequest], members: Collection[int]) -> Differences:
    """Return the members whose state differs from the others', by their published hashes."""
    taken_part = [known for member, known in published.items() if member in members and known.compared]
    answers = [known for known in taken_part if not is_unfinished(known)]
    unfinished = Counter(known.compared for known in taken_part if is_unfinished(known))
    wrong: set[int] = set()
    undecided: set[int] = set()
    for number, form in {(known.compared, known.hash_form) for known in answers}:
        hashes = {
            known.member_id: known.state_hash
            for known in answers
            if (known.compared, known.hash_form) == (number, form)
        }
        usual, votes = Counter(hashes.values()).most_common(1)[0]
        if 2 * votes > len(members):
            wrong.update(member for member, found in hashes.items() if found != usual)
        elif votes < len(hashes) and 2 * (votes + unfinished[number]) <= len(members):
            undecided.update(hashes)
    return Differences(frozenset(wrong), frozenset(undecided))


def is_unfinished(known: PublishRequest) -> bool:
    return bool(known.compared) and known.hash_form == UNFINISHED
