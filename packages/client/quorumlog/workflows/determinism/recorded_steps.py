"""The steps that a journal had at the claim, indexed by their data."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from ..._protocol.entries import OUTCOME_KINDS, Entry
from ..migrations.old_steps import OldSteps
from ..replay.identity import step_name
from .fingerprints import Inputs, fingerprint_of

STEP_TYPES: Final = ("step", "transaction", "post")
"""The types of the steps that have inputs."""


class _Key(NamedTuple):
    name: str
    shape: Hashable
    """Which inputs and fields the step had. Those that a deploy has added since do not count."""
    data: str


class RecordedSteps:
    """Finds the recorded steps that had given inputs. Each is *free* until a step of the replay takes it."""

    def __init__(self, journal: Sequence[Entry]) -> None:
        self.old = OldSteps(journal)
        self.outcomes = {entry.id: entry for entry in journal if _is_binding(entry)}
        """The outcome of each step, or else its beginning."""
        self.records: dict[str, Entry] = {}
        """The entry that says what data each had at its first attempt."""
        for entry in filter(has_inputs, journal):
            if _is_binding(entry) or (entry.kind == "begun" and entry.data and entry.id in self.outcomes):
                self.records.setdefault(entry.id, entry)
        self._shapes: defaultdict[str, set[Hashable]] = defaultdict(set)
        self._free: defaultdict[_Key, dict[str, Entry]] = defaultdict(dict)
        self._borrowed: defaultdict[_Key, list[Entry]] = defaultdict(list)
        self._locations: defaultdict[_Key, set[str]] = defaultdict(set)
        for entry in self.records.values():
            key, fingerprint = self._key(entry), fingerprint_of(entry)
            self._shapes[key.name].add(key.shape)
            self._free[key][entry.id] = entry
            self._locations[key].add(fingerprint.locations if fingerprint else "")

    def is_free(self, recorded: Entry) -> bool:
        return recorded.id in self._free[self._key(recorded)]

    def take(self, recorded: Entry, *, is_borrowed: bool = False) -> None:
        """`is_borrowed`: the step that takes it has other data, or other locations."""
        key = self._key(recorded)
        del self._free[key][recorded.id]
        if is_borrowed:
            self._borrowed[key].append(recorded)

    def free_with_data(self, name: str, inputs: Inputs) -> Iterator[Entry]:
        """Yield the free steps of a name that had this data."""
        for key in self._keys(name, inputs, self._shapes[name]):
            yield from self._free.get(key, {}).values()

    def borrowed_from(self, name: str, inputs: Inputs) -> Iterator[Entry]:
        """Yield the steps that had these inputs, but whose outcomes another step has borrowed."""
        for key in self._keys(name, inputs, self._shapes[name]) if self._borrowed else ():
            for each in self._borrowed.get(key, ()):
                if self.had_locations(each, inputs) or self.old.is_closest(each, inputs.digest):
                    yield each

    def had_data(self, recorded: Entry, inputs: Inputs) -> bool:
        key = self._key(recorded)
        return key in self._keys(key.name, inputs, [key.shape])

    def had_locations(self, recorded: Entry, inputs: Inputs) -> bool:
        """Return whether a recorded step with the same data had the same locations too."""
        if (fingerprint := fingerprint_of(recorded)) is None:
            return self.old.is_exact(recorded, inputs.digest)
        forms = inputs, inputs.like(fingerprint.fields)
        return any(each.fingerprint.locations == fingerprint.locations for each in forms)

    def needs_locations(self, recorded: Entry) -> bool:
        """Return whether only its locations tell a step from another recorded one."""
        return len(self._locations[self._key(recorded)]) > 1

    def _key(self, recorded: Entry) -> _Key:
        if fingerprint := fingerprint_of(recorded):
            return _Key(step_name(recorded), fingerprint.fields, fingerprint.data)
        return _Key(step_name(recorded), *self.old.shape_and_hash(recorded))

    def _keys(self, name: str, inputs: Inputs, shapes: Iterable[Hashable]) -> Iterator[_Key]:
        """Yield the keys that a recorded step would have if it had these inputs."""
        for shape in shapes:
            if isinstance(shape, str):
                yield _Key(name, shape, inputs.fingerprint.data)
                if (restricted := inputs.like(shape)) is not inputs:
                    yield _Key(name, shape, restricted.fingerprint.data)
            else:
                yield from (_Key(name, shape, each) for each in self.old.hashes(shape, inputs.digest))


def has_inputs(entry: Entry) -> bool:
    """Return whether an entry says anything about the inputs of its step."""
    return bool(entry.sibling or entry.arguments or (entry.kind == "begun" and entry.data))


def _is_binding(entry: Entry) -> bool:
    """Return whether an entry ties a step's id to its data: by an outcome, an undo or a barrier."""
    is_begun = entry.kind == "begun" and (entry.undo != "" or entry.type != "step")
    return entry.type in STEP_TYPES and (is_begun or entry.kind in OUTCOME_KINDS)
