"""Checks that all members have the same data, by comparing their hashes and their keys."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from kvstore.checking.acknowledged import State
from kvstore.checking.describe import data_text, result_text
from kvstore.checking.history import RangeResult
from kvstore.checking.revision_checker import Undecided, Violation

DIFFERENCES_SHOWN: Final = 5


class NodeHash(NamedTuple):
    """A member's HashKV response."""

    name: str
    revision: int
    """The revision that was hashed."""
    compact_revision: int
    hash: int


def check_hashes(hashes: Sequence[NodeHash]) -> list[Violation]:
    """Return a violation if two hashes differ. Raises Undecided if they cannot be compared.

    A hash covers the history between two revisions. Members that compacted at different revisions hash
    different spans, even if their data is equal.
    """
    spans = {(member.revision, member.compact_revision) for member in hashes}
    if len(spans) > 1:
        listing = ", ".join(f"{m.name}: {m.compact_revision} to {m.revision}" for m in hashes)
        raise Undecided(f"the members hashed different revisions ({listing})")
    if len({member.hash for member in hashes}) <= 1:
        return []
    listing = ", ".join(f"{member.name} {member.hash:08x}" for member in hashes)
    return [Violation("nodes-differ", f"the hashes at revision {hashes[0].revision} are {listing}")]


def check_states(states: Sequence[State]) -> list[Violation]:
    """Return a violation for each state that differs from the first state at the same revision."""
    by_revision: dict[int, State] = {}
    violations = []
    for state in states:
        first = by_revision.setdefault(state.revision, state)
        keys = first.kvs.keys() | state.kvs.keys()
        differing = sorted(key for key in keys if first.kvs.get(key) != state.kvs.get(key))
        if differing:
            key = differing[0]
            text = (
                f"{first.name} and {state.name} differ at revision {state.revision} in {len(differing)} "
                f"keys; {data_text(key)}: {_describe_key(first, key)} vs. {_describe_key(state, key)}"
            )
            violations.append(Violation("nodes-differ", text))
    return violations[:DIFFERENCES_SHOWN]


def _describe_key(state: State, key: bytes) -> str:
    kv = state.kvs.get(key)
    return result_text(RangeResult((kv,))) if kv is not None else "missing"
