"""Opens the state after a power cut, and compares it with a replay of the log.

Each state must satisfy these rules:

    It opens. Its applied index is one that a state had, and not below the result of the last flush().
    Each record that all members share is the same as after a replay of the commands up to that index.
    Each kept revision reads as in the naive model.
    After the rest of the commands it has the same records as after a complete replay.

The store may instead *refuse* a state as corrupt, and rebuild it from nothing (StateCorrupt). That loses
nothing if the log is complete. But after a flush the log may be shorter, so `hunt` says when a refusal is
allowed.
"""

import random
import re
from typing import NamedTuple

from kvstore.mvcc.keys import pack_header
from kvstore.pb.rpc_pb2 import RangeRequest
from kvstore.state import ValueUnavailable
from kvstore.storage import plyvel
from kvstore.storage.errors import StateCorrupt, StateError
from kvstore.store import Store, open_or_rebuild
from tests.kvstore.model import Kv
from tests.powercut.storing import abandon, digest, run
from tests.powercut.workload import Replayed, look
from tests.support.kvstore.helpers import sweep_all

REVISIONS_READ = 6
"""The number of kept revisions that are read when a state occurs for the first time."""

CONTINUED_AGAIN_SHARE = 0.02
"""The share of repeated states that are continued to the end. Their files may differ from the first time."""


class Finding(Exception):
    """A state that must not occur."""


class Known(NamedTuple):
    """The last reports of the program before the power cut."""

    begun: int = 0
    """The last index that was given to the store."""
    flushed: int = 0
    """The last index of the durable state."""
    is_marked: bool = False
    """Whether the state was marked as corrupt, or nearly, and nothing is durable since. It should be
    refused."""

    is_reopened: bool = False
    """Whether LevelDB has opened an existing database, or is about to. It then creates a new manifest."""

    def after(self, mark: str) -> Known:
        word, _, index = mark.partition(" ")
        if word == "opening":
            return self._replace(is_reopened=True)
        if word == "marking":
            return self._replace(is_marked=True)
        if word == "lost":
            return Known(is_marked=True)
        if word == "begun":
            return self._replace(begun=max(self.begun, int(index)))
        if word == "switched":
            return Known(max(self.begun, int(index)), int(index))
        assert word == "flushed", mark
        return self._replace(flushed=max(self.flushed, int(index)), is_marked=False)


class Verdict(NamedTuple):
    applied_index: int
    refused: str
    """Why the state was refused. Empty if it was accepted."""


def stored(kv: Kv) -> bytes:
    return pack_header(kv.create, kv.mod, kv.version, kv.lease) + kv.value


class Judge:
    """Checks states, and remembers them: most of the thousands of states contain one of a few hundred
    sets of records."""

    def __init__(self, replayed: Replayed, continued_share: float) -> None:
        """`continued_share`: the share of the sets of records that are continued to the end, from 0 to 1."""
        self._workload = replayed.workload
        self._replayed = replayed
        self._continued_share = continued_share
        self._dice = random.Random(self._workload.seed)
        self._seen: set[tuple[int, bytes]] = set()

    def judge(self, path: str, known: Known) -> Verdict:
        """Open and check the state in `path`. This changes the state. Raises Finding."""
        try:
            return self._judge(path, known)
        except (StateError, ValueUnavailable) as error:
            raise Finding(f"{type(error).__name__}: {error}") from error
        except plyvel.Error as error:
            raise Finding(f"LevelDB: {error}") from error

    def _judge(self, path: str, known: Known) -> Verdict:
        refused = ""
        try:
            store = Store(path)
        except StateCorrupt as error:
            refused = re.sub(r"\d{6}", "NNNNNN", str(error).replace(path, "..."))
            store = open_or_rebuild(path)
            if store.applied_index:
                raise Finding(f"rebuilt from nothing, and at index {store.applied_index}") from error
        try:
            index = store.applied_index
            if index < known.flushed and not refused:
                raise Finding(f"at index {index}, though {known.flushed} was durable")
            if index > known.begun or index not in self._workload.allowed:
                raise Finding(f"at index {index}, which was never a state's (begun: {known.begun})")
            key = index, digest(store)
            is_new = key not in self._seen
            if is_new:
                self._check(store, index)
            if self._dice.random() < (self._continued_share if is_new else CONTINUED_AGAIN_SHARE):
                self._continue(store, path)
            self._seen.add(key)
            return Verdict(index, refused)
        finally:
            abandon(store)

    def _check(self, store: Store, index: int) -> None:
        found, expected = look(store), self._replayed.expected[index]
        if found != expected:
            raise Finding(f"at index {index} it is {found}, and a replay is {expected}")
        oldest = max(store.compact_revision, 1)
        revisions = range(oldest, store.revision + 1)
        some = random.Random(index).sample(revisions, min(REVISIONS_READ, len(revisions)))
        for revision in {*some, oldest, store.revision}:
            self._check_revision(store, index, revision)

    def _check_revision(self, store: Store, index: int, revision: int) -> None:
        request = RangeRequest(key=b"\x00", range_end=b"\x00", revision=revision)
        found = run(store.range(request)).items
        state = self._workload.state_at(index, revision)
        if found != [(key, stored(state[key])) for key in sorted(state)]:
            raise Finding(f"at index {index} revision {revision} does not read as the model has it")

    def _continue(self, store: Store, path: str) -> None:
        """Apply the remaining commands, stop, start, and compare the result with that of a complete
        replay."""
        end = self._workload.end
        # After a torn manifest, the store works on a copy, which only an apply makes the active state.
        # The loop below applies nothing if the power failed after the last command.
        store.apply([], store.applied_index)
        for group in self._workload.groups_after(store.applied_index, end):
            store.apply(group, group[-1].index)
        sweep_all(store)
        if look(store) != self._replayed.expected[end]:
            raise Finding("with the rest of the commands applied it is not as a replay is")
        store.close()
        again = Store(path)
        try:
            if again.applied_index != end or digest(again) != self._replayed.records:
                raise Finding("with the rest applied and all history removed there are other records")
        finally:
            abandon(again)
